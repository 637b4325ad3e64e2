"""A host in a temporary directory, with the files and keys that a bundle installs."""

from __future__ import annotations

import datetime as dt
import json
import shutil
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from typer.testing import CliRunner

from mailraft.client import Client
from mailraft.cluster.cli import app
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import settings
from mailraft.v1 import cluster_pb2
from mailraft.wire.server.access import Role

DOMAIN, HOST_NAME = "example.org", "mail.example.org"
LISTENERS = ("imaps", "lmtp", "postfix_maps", "postfix_sasl", "postfix_policy", "metrics")
READY_DEADLINE_S = 120


@dataclass
class Report:
    """The exit status and the findings of one run of `mailraft doctor`."""

    exit_code: int
    findings: list[dict[str, str]]

    def describe(self, status: str) -> list[str]:
        """Return each finding with this status as "check subject: message -> advice"."""
        text = "{check} {subject}: {message} -> {advice}"
        return [text.format(**each) for each in self.findings if each["status"] == status]

    def expect(self, status: str, *parts: str) -> None:
        """Assert that a finding with this status contains all the parts."""
        lines = self.describe(status)
        assert any(all(part in line for part in parts) for line in lines), json.dumps(
            self.findings, indent=1
        )
        assert self.exit_code == bool(self.describe("failed"))


def run_doctor(*arguments: str | Path) -> Report:
    """Run the command in this process."""
    words = ["doctor", "--json", *map(str, arguments)]
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.stdout, result.stderr
    return Report(result.exit_code, json.loads(result.stdout)["findings"])


class InstalledHost:
    """The settings of some nodes and one gateway. The CA key and the admin key are elsewhere."""

    def __init__(self, root: Path, nodes: int = 1) -> None:
        self.root, self.directory, self.admin = root, root / "etc", root / "admin"
        self.certs = self.directory / "certs"
        self.certs.mkdir(parents=True)
        self.children: dict[str, ChildProcess] = {}
        free = (f"127.0.0.1:{port}" for port in ports.choose(len(LISTENERS) + 2 * nodes))
        numbers = range(1, nodes + 1)
        authority.ensure(self.admin, [("admin", Role.OPERATOR)])
        shutil.copy(self.admin / "ca.pem", self.certs)
        self.issue("gateway", Role.GATEWAY)
        self.issue("auditor", Role.AUDITOR)
        self.issue("doctor", Role.SERVICE, accounts=["mailraft-doctor-*"])
        self.values: dict[str, dict[str, Any]] = {}
        members = []
        for number in numbers:
            name = f"node-{number}"
            self.issue(name, Role.NODE)
            self.values[name] = {
                "node": number,
                "data_dir": root / name,
                "map_file": "map.json",
                "listen_address": next(free),
                "metrics_address": next(free),
                "disk_reserve_bytes": "1M",
            }
            address = self.values[name]["listen_address"]
            members.append(
                cluster_pb2.Node(id=number, name=f"n{number}", address=address, weight_milli=1000)
            )
        mapfile.save(self.directory / "map.json", mapfile.make(members, 1))
        self.values["gateway"] = {
            "server": ",".join(each.address for each in members),
            "name": HOST_NAME,
            "domains": [DOMAIN],
            "tls_certificate": "mail.pem",
            "tls_key": "mail.key",
            **{f"{name}_address": next(free) for name in LISTENERS},
        }
        self.write_mail_certificate()
        for name, values in self.values.items():
            values |= {"certs_folder": "certs", "stop_grace_s": "100ms"}
            self.write_settings(name)

    def issue(self, name: str, role: Role, **options: Any) -> None:
        """Install a certificate from the cluster's CA."""
        authority.issue(self.admin, name, role, into=self.certs, **options)

    def write_settings(self, name: str, **changes: Any) -> Path:
        """Write a process's original settings with these changes, where None removes a setting."""
        values = {**self.values[name], **changes}
        path = self.directory / f"{name}.toml"
        settings.dump(path, {key: value for key, value in values.items() if value is not None})
        return path

    def write_mail_certificate(
        self, days: float = 90, names: Sequence[str] = (HOST_NAME,), file: str = "mail"
    ) -> Path:
        """Write a self-signed certificate for mail clients, and return its path."""
        key, now = ec.generate_private_key(ec.SECP256R1()), dt.datetime.now(dt.UTC)
        subject = x509.Name.from_rfc4514_string("CN=test")
        certificate = (
            x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
            .not_valid_before(now - dt.timedelta(days=30))
            .not_valid_after(now + dt.timedelta(days=days, hours=1))
            .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
            .sign(key, hashes.SHA256())
        )
        encoding, path = serialization.Encoding.PEM, self.directory / f"{file}.pem"
        path.with_suffix(".key").write_bytes(
            key.private_bytes(
                encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        path.write_bytes(certificate.public_bytes(encoding))
        return path

    def get_address(self, listener: str) -> str:
        """Return the address of one of the gateway's listeners."""
        return self.values["gateway"][f"{listener}_address"]

    def connect_as_admin(self) -> Client:
        """Return a client that may access all accounts."""
        return Client(self.values["node-1"]["listen_address"], certs=self.admin, name="admin")

    def run_doctor(self, *checks: str, options: Sequence[str | Path] = ()) -> Report:
        """Run these checks, or all of them."""
        only = [f"--only={check}" for check in checks]
        return run_doctor("--dir", self.directory, "--user", "root", *only, *options)

    def start(self, name: str) -> ChildProcess:
        """Start a process without waiting for it."""
        arguments = (name.partition("-")[0], "--config", str(self.directory / f"{name}.toml"))
        self.children[name] = ChildProcess(name, arguments, self.root / f"{name}.log")
        self.children[name].start()
        return self.children[name]

    def wait_ready(self, name: str) -> None:
        """Wait until a process is ready. Raises NotReadyError if it exits."""
        deadline = time.monotonic() + READY_DEADLINE_S
        while not self.fetch(name, "/readyz"):
            self.children[name].check_running()
            assert time.monotonic() < deadline, self.children[name].read_log_tail()
            time.sleep(0.1)

    def fetch(self, name: str, path: str) -> str:
        """Return a page of a process's monitoring endpoint, or "" if the request fails."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"http://{self.values[name]['metrics_address']}{path}"
        try:
            with opener.open(url, timeout=10) as response:
                return response.read().decode()
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        return ""

    def kill_all(self) -> None:
        """Kill the processes that were started."""
        for child in self.children.values():
            child.kill()

    @contextmanager
    def running(self) -> Iterator[InstalledHost]:
        """Run all processes during the block."""
        try:
            for name in self.values:
                self.start(name)
            for name in self.values:
                self.wait_ready(name)
            yield self
        finally:
            self.kill_all()
