"""Runs `mailraft setup` for hosts on loopback addresses, and runs the processes of its bundles."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from cli_without_build import write_empty_wheels
from mailraft.cluster.cli import app
from mailraft.cluster.local import ports
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.setup import program
from mailraft.cluster.setup.installer.archive import Bundle
from mailraft.cluster.setup.installer.manifest import Service
from mailraft.wire.server.access import Role

DOMAIN = "example.org"


def get_address(number: int) -> str:
    """Return the loopback address of a host."""
    return f"127.0.0.{10 + number}"


def name_hosts(*numbers: int) -> list[str]:
    """Return the options that describe the hosts mail1, mail2 and so on."""
    return [f"--host=mail{number}={get_address(number)}" for number in numbers]


class Administrator:
    """An administrator's machine on which wheels are built instantly, because they are empty."""

    def __init__(self, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.home, self.directory = home, home / "mail"
        self.builds: list[Sequence[str]] = []
        # A host uses the ports above the first one and the port below it.
        self.port = ports.choose(12)[1]
        monkeypatch.chdir(home)
        monkeypatch.setenv("XDG_CONFIG_HOME", str(home / "config"))
        monkeypatch.setattr(program, "_build_wheels", self._build_wheels)
        monkeypatch.setattr(program, "_iter_source_files", lambda _: [Path("pyproject.toml")])
        authority.ensure(home / "public", [("mail", Role.NODE)], hosts=[f"mail.{DOMAIN}"])

    def _build_wheels(self, work: Path, extras: Sequence[str], wheels: Path) -> None:
        self.builds.append(extras)
        write_empty_wheels(work, extras, wheels)

    def run(self, *arguments: str, stdin: str | None = None) -> Result:
        return CliRunner().invoke(app, list(arguments), input=stdin, catch_exceptions=False)

    def run_json(self, *arguments: str, stdin: str | None = None) -> Any:
        result = self.run(*arguments, "--json", stdin=stdin)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    def list_first_options(self) -> list[str]:
        """Return the options, other than the hosts, that the first run needs."""
        return [
            f"--domain={DOMAIN}",
            "--tls-certificate=public/mail.pem",
            f"--set=port={self.port}",
        ]

    def create(self, *options: str) -> Any:
        return self.setup(*self.list_first_options(), *options)

    def setup(self, *options: str) -> Any:
        return self.run_json("setup", str(self.directory), *options)

    def read_error(self, *options: str) -> str:
        """Run a setup that must fail without changing anything, and return its message."""
        before = self.read_files()
        result = self.run("setup", str(self.directory), *options)
        assert result.exit_code != 0, result.output
        assert self.read_files() == before
        return result.stderr

    def read_files(self) -> dict[Path, bytes]:
        return {each: each.read_bytes() for each in self.directory.rglob("*") if each.is_file()}

    def open_bundle(self, host: str) -> Bundle:
        return Bundle(self.directory / "bundles" / f"{host}.bundle")

    def read_bundle(self, host: str) -> dict[str, bytes]:
        """Return the files of a bundle, with paths relative to /etc/mailraft where possible."""
        bundle = self.open_bundle(host)
        return {
            each.path.removeprefix("/etc/mailraft/"): bundle.read_file(each)
            for each in bundle.manifest.files
        }

    def read_settings(self, host: str, name: str) -> dict[str, Any]:
        return tomllib.loads(self.read_bundle(host)[f"{name}.toml"].decode())


class LoopbackHost:
    """A host whose bundle is unpacked below a directory, with child processes instead of systemd.

    Environment variables replace the absolute paths and the addresses that all hosts share.
    """

    def __init__(self, root: Path, number: int) -> None:
        self.root, self.name, self.address = root, f"mail{number}", get_address(number)
        self.imap_port, self.lmtp_port = ports.choose(2)
        self.launcher: Sequence[str] = ()  # This command precedes that of each process.
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def install(
        self,
        bundle: Bundle,
        *,
        kinds: Sequence[str] = ("node",),
        python: Path | str = sys.executable,
    ) -> None:
        """Unpack a bundle, and start its services of the given kinds unless they are running."""
        for entry in bundle.manifest.files:
            path = self.locate(entry.path)
            path.parent.mkdir(parents=True, exist_ok=True)
            if not path.exists() or path.read_bytes() != bundle.read_file(entry):
                path.with_suffix(".new").write_bytes(bundle.read_file(entry))
                path.with_suffix(".new").replace(path)
        for service in bundle.manifest.services:
            if service.kind in kinds and service.unit not in self.processes:
                self._start(service, python)

    def locate(self, path: str) -> Path:
        return self.root / path.lstrip("/")

    def _start(self, service: Service, python: Path | str = sys.executable) -> None:
        variables = self._read_environment(service)
        if service.kind == "backup":
            variables["MAILRAFT_CERTS"] = str(self.locate(variables["MAILRAFT_CERTS"]))
            self.start(
                service.unit, ["backup", "stream", *variables["BACKUP_OPTIONS"].split()], variables
            )
            return
        config = self.locate(service.config)
        values = tomllib.loads(config.read_text("utf-8"))
        self.locate(values["audit_file"]).parent.mkdir(parents=True, exist_ok=True)
        replaced = {
            name: self.locate(values[name]) for name in {"audit_file", "data_dir"} & set(values)
        }
        if service.kind == "gateway" and "grpc_address" not in values:
            replaced |= {name: "" for name in values if name.endswith("_address")}
            replaced["imap_address"] = f"{self.address}:{self.imap_port}"
            replaced["lmtp_address"] = f"{self.address}:{self.lmtp_port}"
        replaced["metrics_address"] = f"{self.address}:0"
        variables |= {f"MAILRAFT_{name.upper()}": str(value) for name, value in replaced.items()}
        self.start(
            service.unit,
            [service.kind, "--config", str(config), "--with-parent"],
            variables,
            python,
        )

    def _read_environment(self, service: Service) -> dict[str, str]:
        files = [self.locate(each) for each in service.inputs if each.endswith(".env")]
        words = [word for each in files for word in shlex.split(each.read_text(), comments=True)]
        return dict(word.split("=", 1) for word in words)

    def start(
        self,
        unit: str,
        arguments: Sequence[str],
        variables: dict[str, str],
        python: Path | str = sys.executable,
    ) -> None:
        with (self.root / f"{unit}.log").open("ab") as log:
            self.processes[unit] = subprocess.Popen(
                [*self.launcher, python, "-P", "-m", "mailraft.cluster.cli", *arguments],
                env=os.environ | variables,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def kill(self) -> None:
        """End all processes at once, as a power failure would."""
        while self.processes:
            _, process = self.processes.popitem()
            process.kill()
            process.communicate()
