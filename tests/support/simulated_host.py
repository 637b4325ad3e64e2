"""A host for the installer's tests, with real files and postconf, and a simulated systemd."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from mailraft.cluster.setup import host_files
from mailraft.cluster.setup.installer import native_libraries, steps
from mailraft.cluster.setup.installer.archive import Bundle, write_bundle
from mailraft.cluster.setup.installer.context import Installation, InstallOptions
from mailraft.cluster.setup.installer.host import Host
from mailraft.cluster.setup.installer.manifest import FileEntry, Manifest, Service
from mailraft.cluster.setup.installer.paths import TLS_KEY
from mailraft.cluster.setup.installer.services import QUORUM_MODULE
from mailraft.cluster.setup.installer.state import State

POSTCONF = Path("/usr/sbin/postconf")
POSTFIX_FILES = ("main.cf", "master.cf")
NODE_CONFIG, GATEWAY_CONFIG = "/etc/mailraft/node-1.toml", "/etc/mailraft/gateway.toml"
NODE = Service("mailraft-node@1.service", "node", NODE_CONFIG, (), "http://node/readyz", 1)
GATEWAY = Service("mailraft-gateway.service", "gateway", GATEWAY_CONFIG, (), "http://gw/readyz")
FILES = {
    NODE_CONFIG: "node = 1\n",
    GATEWAY_CONFIG: "server = 'a'\nname = 'mail'\nimap = 143\n",
    "/etc/mailraft/certs/node-1.key": "first key\n",
    "/etc/systemd/system/mailraft-node@.service": "[Service]\n",
    "/etc/fail2ban/jail.d/mailraft.conf": "[mailraft]\n",
}
DEBIAN_MAIN_CF = """\
myhostname = vm
mynetworks = 127.0.0.0/8
relayhost =
smtpd_banner = Debian
mydestination = $myhostname, example.org, localhost
smtpd_tls_cert_file = /etc/ssl/certs/ssl-cert-snakeoil.pem
"""


class Interruption(BaseException):
    """The installer was killed."""


@functools.cache
def _run_postconf(
    arguments: tuple[str, ...], *texts: str
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Run postconf on a main.cf and a master.cf, and return its result and their new content."""
    with tempfile.TemporaryDirectory() as directory:
        paths = [Path(directory, each) for each in POSTFIX_FILES]
        for path, text in zip(paths, texts, strict=True):
            path.write_text(text)
            os.utime(path, (0, 0))  # postconf waits while a file is less than a second old.
        result = Host().try_run(str(POSTCONF), "-c", directory, *arguments)
        return result, [each.read_text() for each in paths]


class SimulatedHost(Host):
    """A Debian host at 10.0.0.1. It interrupts the installer when `operations_left` runs out."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.packages: set[str] = set()
        self.users: set[str] = set()
        self.enabled: set[str] = set()
        self.pids: dict[str, int] = {}
        # The program and the settings with which each running unit was started.
        self.running: dict[str, tuple[str, bytes | None]] = {}
        self.restarts: list[str] = []
        self.pip_runs: list[list[str]] = []
        self.has_ldap_client = True
        self.import_status = 0  # The check of the native libraries exits with this status.
        self.crashing: set[str] = set()
        self.quorum_obstacle = ""
        self.silent_ports: set[int] = set()
        self.used_addresses: set[str] = set()
        self.runs_postfix_check = False  # The check takes seconds, and needs root.
        self.operations_left = sys.maxsize
        self._clock = 0.0

    def install_postfix(self, main_cf: str = DEBIAN_MAIN_CF, master_cf: str = "") -> None:
        """Install Postfix with these files."""
        self.packages.add("postfix")
        self.path("/etc/postfix").mkdir(parents=True)
        self.path("/etc/postfix/main.cf").write_text(main_cf)
        self.path("/etc/postfix/master.cf").write_text(f"smtp inet n - y - - smtpd\n{master_cf}")

    def list_files(self) -> dict[str, bytes]:
        """Return the content of each file outside /proc."""
        root = self.path("/")
        paths = (each for each in root.rglob("*") if each.is_file() and "proc" not in each.parts)
        return {f"/{each.relative_to(root)}": each.read_bytes() for each in paths}

    def set_permissions(self, path: Path, mode: int, owner: str, group: str) -> None:
        self._count_operation()
        path.chmod(mode)

    def has_user(self, name: str) -> bool:
        return name in self.users

    def has_address(self, address: str) -> bool:
        return address == "10.0.0.1"

    def is_port_in_use(self, address: str) -> bool:
        return address in self.used_addresses

    def fetch(self, url: str) -> str | None:
        return "cluster: ok\nready\n"

    def read_greeting(self, address: str, port: int) -> str:
        return "220 mail" if "postfix" in self.running and port not in self.silent_ports else ""

    def check_postfix(self, commands, restrictions) -> list[str]:
        return super().check_postfix(commands, restrictions) if self.runs_postfix_check else []

    def now(self) -> float:
        return self._clock

    def sleep(self, seconds: float) -> None:
        self._clock += seconds

    def try_run(self, *command: str, **options: Any) -> subprocess.CompletedProcess[str]:
        name = Path(command[0]).name
        if name == "diff3":
            return super().try_run(*command)
        if command == native_libraries.build_command(command[0]):
            return subprocess.CompletedProcess(command, self.import_status, "grpcio\nnumpy\n", "")
        if name == "postconf":
            paths = [self.path(f"/etc/postfix/{each}") for each in POSTFIX_FILES]
            result, texts = _run_postconf(command[1:], *(each.read_text() for each in paths))
            for path, text in zip(paths, texts, strict=True):
                path.write_text(text)
        else:
            output = self._simulate(name, command)
            result = subprocess.CompletedProcess(command, int(output is None), output or "", "bad")
        queries = {
            "show",
            "is-enabled",
            "is-active",
            "status",
            "-n",
            "-nx",
            "-M",
            "-P",
            "-Px",
            "-d",
        }
        if not queries & {*command}:
            self._count_operation()
        return result

    def _count_operation(self) -> None:
        self.operations_left -= 1
        if self.operations_left < 0:
            raise Interruption

    def _simulate(self, name: str, command: tuple[str, ...]) -> str | None:
        """Return the output of a program, or None if it fails."""
        output: str | None = ""
        if name == "systemctl":
            output = self._simulate_systemctl(command[1], command[-1])
        elif name == "dpkg-query":
            output = "".join(f"{each} installed\n" for each in self.packages)
        elif name == "apt-get" and "install" in command:
            if "postfix" in command:
                self.install_postfix()
            self.packages.update(command)
        elif name == "useradd":
            self.users.add(command[-1])
        elif name == "postfix":
            output = "" if "postfix" in self.running else None
        elif "pip" in command:
            self.pip_runs.append([each if each[0] == "-" else Path(each).name for each in command])
            self.path(command[0]).parent.mkdir(exist_ok=True)
            # A wheel of this module contains only its version. A real one is not text.
            version = Path(command[-1]).read_text("ascii", errors="ignore")
            self.path(command[0]).with_name("version").write_text(version)
            self.has_ldap_client |= command[-1].endswith(".tar.gz")
        elif command[-1] == "import bonsai":
            output = "" if self.has_ldap_client else None
        elif command[1:] == ("version",):
            version = self.path(command[0]).with_name("version").read_text()
            output = f"mailraft {version}\ncore: native\n"
        elif command[1:3] == ("config", "check"):
            inputs = (command[3], "/etc/mailraft/certs/node-1.key", TLS_KEY)
            output = None if any(b"invalid" in (self.read(each) or b"") for each in inputs) else ""
        elif QUORUM_MODULE in command:
            verdict = {"obstacle": self.quorum_obstacle, "warning": "", "valid_until": 1e12}
            output = json.dumps(verdict)
        return output

    def _simulate_systemctl(self, verb: str, unit: str) -> str | None:
        if verb == "show":
            return f"{self.pids.get(unit, 0)}\n"
        if verb in ("is-enabled", "is-active"):
            return "" if unit in (self.enabled if verb == "is-enabled" else self.running) else None
        if verb == "enable":
            self.enabled.add(unit)
        if verb == "stop" or (verb == "restart" and unit in self.crashing):
            self.pids.pop(unit, None)
            self.running.pop(unit, None)
        elif verb in ("restart", "reload"):
            self.restarts.append(unit)
            program = f"/opt/{self.path('/opt/mailraft').readlink()}/bin/python3"
            configs = {NODE.unit: NODE_CONFIG, GATEWAY.unit: GATEWAY_CONFIG}
            settings = self.read(configs.get(unit, "/etc/postfix/main.cf"))
            self.running[unit] = (program, settings) if unit in configs else ("", settings)
            self.pids[unit] = pid = max(self.pids.values(), default=0) + 1
            self.path(f"/proc/{pid}").mkdir(parents=True, exist_ok=True)
            self.path(f"/proc/{pid}/cmdline").write_text(program)
        return ""


def make_bundle(
    directory: Path,
    changed_files: Mapping[str, str | None] | None = None,
    *,
    domains: tuple[str, ...] = ("example.org",),
    built_for: str = f"{sys.implementation.cache_tag} {platform.machine()}",
    wheels: tuple[str, ...] = (),
    **fields: Any,
) -> Bundle:
    """Write a small bundle. A file whose content is None is left out."""
    texts = {**FILES, **(changed_files or {})}
    files = {path: text.encode() for path, text in texts.items() if text is not None}
    main, master, overrides = host_files.postfix_settings(
        "mail.example.org", domains, lmtp="h:1", maps="h:2", sasl="h:3", policy="h:4"
    )
    manifest = Manifest(
        *("cluster-1", 1, "mail1", "10.0.0.1", "1.0", "program-1"),
        files=tuple(
            FileEntry(path, 0o640, "root", "mailraft", hashlib.sha256(content).hexdigest())
            for path, content in files.items()
        ),
        services=(NODE, GATEWAY),
        postfix_main=main,
        postfix_master=master,
        postfix_overrides=overrides,
    )
    manifest = dataclasses.replace(manifest, **fields)
    members = {f"files{path}": content for path, content in files.items()}
    members["program/platform.txt"] = built_for.encode()
    members["program/sbom.cdx.json"] = json.dumps({"program": manifest.program_id}).encode()
    for name in ("mailraft.whl", *wheels):
        members[f"program/wheels/{name}"] = manifest.version.encode()
    path = directory / f"{len(list(directory.glob('*.bundle')))}.bundle"
    write_bundle(path, manifest, members)
    return Bundle(path)


def install(host: SimulatedHost, bundle: Bundle, **options: Any) -> Installation:
    """Install a bundle. Afterwards, `host.restarts` lists only the restarts of this run."""
    host.restarts.clear()
    run = Installation(host, bundle.manifest, State.load(host), InstallOptions(**options), print)
    steps.install(run, bundle)
    return run
