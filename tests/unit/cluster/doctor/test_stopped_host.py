"""Tests the checks of `mailraft doctor` that need no running cluster, each with a real fault."""

from __future__ import annotations

import datetime as dt
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest import mock
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

from doctor_host import InstalledHost, run_doctor
from mailraft.cluster.backup.stores.key_file import create_key_file
from mailraft.cluster.cli import app
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.doctor import clock, services
from mailraft.cluster.local import ports
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.setup.installer.host import Host
from mailraft.cluster.setup.installer.state import State
from mailraft.wire.server.access import Role


@pytest.fixture
def host() -> Iterator[InstalledHost]:
    """Yield a host whose processes do not run, in a directory that other users may enter."""
    with tempfile.TemporaryDirectory(prefix="mailraft-doctor-") as directory:
        Path(directory).chmod(0o755)
        yield InstalledHost(Path(directory))


def test_valid_settings_and_certificates_pass(
    host: InstalledHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A correct host has no warning, and the operator's own variables do not affect it."""
    monkeypatch.setenv("SSL_CERT_FILE", str(host.directory / "mail.pem"))
    monkeypatch.setenv("MAILRAFT_SERVER", "not an address")
    report = host.run_doctor("settings", "certificates")
    assert {each["status"] for each in report.findings} == {"ok"}, report
    report.expect("ok", "mail.pem for mail.example.org expires in 90 days")
    assert os.environ["MAILRAFT_SERVER"] == "not an address"


def test_a_failure_is_printed_with_its_fix(host: InstalledHost) -> None:
    """An invalid file fails with advice, and the other processes are still checked."""
    path = host.write_settings("node-1", block_cache_bytes="1 gig")
    arguments = ["doctor", "--dir", str(host.directory), "--user=root", "--only=settings"]
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 1
    failure, fix, other, summary = result.stdout.splitlines()
    assert failure.startswith("FAIL  settings      node-1: bad setting block_cache_bytes")
    assert fix.split() == ["fix:", "correct", str(path)]
    assert other.startswith("ok    settings      gateway:")
    assert summary == "FAILED ok=1 skipped=0 warning=0 failed=1"


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("--dir=missing", "No such file"),
        ("--dir=certs", "has no node-N.toml"),
        ("--only=nothing", "the checks are settings, "),
    ],
)
def test_bad_arguments(
    host: InstalledHost, monkeypatch: pytest.MonkeyPatch, option: str, text: str
) -> None:
    """A directory without settings or an unknown check is a usage error, not a passed run."""
    monkeypatch.chdir(host.directory)
    result = CliRunner().invoke(app, ["doctor", "--dir=.", option])
    assert (result.exit_code, text in result.stderr) == (2, True), result.output


def test_the_environment_file_of_a_unit_applies(host: InstalledHost) -> None:
    """NAME.env overrides the settings of its own process only."""
    (host.directory / "node-1.env").write_text('# comment\nMAILRAFT_NODE="7"\nTMPDIR=/x\n')
    report = host.run_doctor("settings")
    report.expect("failed", "node-1", "has no node 7")
    report.expect("ok", "gateway")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_files_are_checked_as_the_user_of_the_processes(host: InstalledHost) -> None:
    """A key that only root can read fails, although root runs the command."""
    for path in (host.directory, *host.directory.rglob("*")):
        path.chmod(0o755)
    as_nobody = ["--user=nobody"]
    report = host.run_doctor("settings", options=as_nobody)
    report.expect("ok", "gateway")
    report.expect("failed", "node-1", "data_dir", "not writable", "chown -R nobody")
    (host.directory / "mail.key").chmod(0o600)
    report = host.run_doctor("settings", options=as_nobody)
    report.expect("failed", "gateway", "mail.key", "Permission denied", "chgrp nobody")
    assert os.getresuid() == (0, 0, 0)
    host.run_doctor("settings", options=["--user=no-such-user"]).expect("failed", "does not exist")


def test_cluster_certificates_near_and_after_expiry(
    host: InstalledHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster certificate or a CA warns late in its lifetime, and fails afterwards."""
    host.issue("node-1", Role.NODE, lasts=dt.timedelta(days=10, hours=1))
    host.run_doctor("certificates").expect("ok", "node-1.pem expires in 10 days")
    monkeypatch.setattr(authority, "BACKDATE", dt.timedelta(days=3_000))
    host.issue("node-1", Role.NODE, lasts=dt.timedelta(days=10, hours=1))
    host.issue("gateway", Role.GATEWAY, lasts=dt.timedelta(days=-1))
    report = host.run_doctor("certificates")
    report.expect("warning", "node-1.pem expires in 10 days", "--renew-certificates")
    report.expect("failed", "gateway.pem expired on", "--renew-certificates")
    monkeypatch.setattr(authority, "CA_DAYS", 100)
    other = InstalledHost(host.root / "other")
    other.run_doctor("certificates").expect("warning", "ca.pem expires in", "replace the CA")


def test_mail_certificates(host: InstalledHost) -> None:
    """The expiry, the trust and the names of the certificates for mail clients are checked."""
    host.write_mail_certificate(days=5, names=["imap.example.net"])
    report = host.run_doctor("certificates")
    report.expect("warning", "expires in 5 days", "renewed certificate")
    report.expect("warning", "self-signed certificate", "fullchain.pem")
    report.expect("warning", "mail.example.org: no certificate covers", "only imap.example.net")
    host.write_mail_certificate(days=-2, names=["*.example.org"], file="second")
    second = {"certificate": "second.pem", "key": "second.key"}
    host.write_settings("gateway", tls_certificates=[second])
    report = host.run_doctor("certificates")
    report.expect("failed", "second.pem for *.example.org expired on", "renewed certificate")
    assert "no certificate covers" not in str(report)


def test_a_port_that_another_program_holds(host: InstalledHost) -> None:
    """The program that holds a port is named, and a stopped process gets its start command."""
    with socket.create_server(split_address(host.get_address("imaps"))):
        report = host.run_doctor("ports", "processes")
    report.expect("failed", "imaps_address", f"(process {os.getpid()})", "stop and disable")
    report.expect("failed", "ports node-1: nothing listens", "systemctl start mailraft-node@1")
    report.expect("failed", "processes gateway", "not respond", "journalctl -u mailraft-gateway")


def test_gateways_share_ports_only_with_reuse_port(host: InstalledHost) -> None:
    """Two processes may have the same address only if it is a mail listener that both share."""
    host.values["gateway-2"] = host.values["gateway"]
    host.write_settings("gateway-2")
    host.run_doctor("ports").expect("failed", "is also the lmtp_address of", "reuse_port")
    for name in ("gateway", "gateway-2"):
        host.write_settings(name, reuse_port=True)
    report = host.run_doctor("ports")
    [conflict] = [line for line in report.describe("failed") if "is also" in line]
    assert "metrics_address" in conflict
    report.expect("failed", "systemctl start mailraft-gateway@2")


def test_cold_storage(host: InstalledHost) -> None:
    """A missing key file and a bucket that is down are each reported with the cause."""
    pytest.importorskip("obstore")
    credentials = "[default]\naws_access_key_id = id\naws_secret_access_key = secret\n"
    (host.directory / "cold.credentials").write_text(credentials)
    host.write_settings(
        "node-1",
        cold_url="s3://mail/cold",
        cold_key_file="cold.key",
        cold_credentials_file="cold.credentials",
        cold_endpoint=f"http://127.0.0.1:{ports.choose(1)[0]}",
    )
    host.run_doctor("settings").expect("failed", "cannot read cold_key_file")
    create_key_file(host.directory / "cold.key")
    host.run_doctor("cold").expect("failed", "Connection refused", "cold-storage-unavailable.md")


def test_servers_that_a_gateway_needs(host: InstalledHost) -> None:
    """A login back end or relay that is down is named together with its setting."""
    (host.directory / "secret").write_text("0123456789abcdef0123456789abcdef\n")
    closed = f"127.0.0.1:{ports.choose(1)[0]}"
    with socket.create_server(("127.0.0.1", 0)) as rspamd:
        host.write_settings(
            "gateway",
            login_backends=["store", "hook"],
            hook={"url": f"http://{closed}/", "secret_file": "secret"},
            smtp_relay=closed,
            rspamd_url=f"http://127.0.0.1:{rspamd.getsockname()[1]}",
        )
        report = host.run_doctor("services")
    report.expect("failed", "login back end hook is unavailable", "the table [hook]")
    report.expect("failed", f"cannot connect to smtp_relay {closed}", "correct smtp_relay")
    report.expect("ok", "rspamd_url")


def test_relay_login_that_will_not_last(
    host: InstalledHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A successful login is not reported as OK if the provider has replaced the refresh token."""
    relay = AsyncMock()
    relay.tokens.warning = "the token is replaced"
    monkeypatch.setattr(services, "load_smtp_relay", lambda _: relay)
    host.write_settings("gateway", smtp_relay=f"127.0.0.1:{ports.choose(1)[0]}")
    host.run_doctor("services").expect("warning", "the token is replaced", "client credentials")


@pytest.mark.parametrize(
    ("properties", "status", "advice"),
    [
        ("", "ok", "enabled and running"),
        ("UnitFileState=disabled", "warning", "`systemctl enable mailraft-node@1`"),
        ("NeedDaemonReload=yes", "warning", "daemon-reload"),
        ("ActiveState=inactive", "failed", "`systemctl enable --now mailraft-node@1`"),
        ("ActiveState=failed ExecMainStatus=2", "failed", "correct the setting"),
        ("ActiveState=activating SubState=auto-restart ExecMainStatus=3", "failed", "journalctl"),
        ("LoadState=not-found", "failed", "bundle again"),
        ("LoadState=masked", "failed", "systemctl unmask"),
    ],
)
def test_unit_states(
    host: InstalledHost,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    properties: str,
    status: str,
    advice: str,
) -> None:
    """Each state that systemctl can report for a unit has its own advice."""
    lines = f"LoadState=loaded ActiveState=active UnitFileState=enabled {properties}"
    program = tmp_path / "systemctl"
    program.write_text(f"#!/bin/sh\n[ $1 = show ] && printf '%s\\n' {lines} || echo degraded\n")
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    host.run_doctor("units").expect(status, "mailraft-node@1", advice)


def test_a_host_with_storage_only(host: InstalledHost) -> None:
    """Nothing advises starting the gateway before the installer or the operator has done so."""
    directory = host.root / "host/etc/mailraft"
    shutil.copytree(host.directory, directory)
    system = Host(host.root / "host")

    def advises_start(*kinds: str) -> bool:
        State(units={f"mailraft-{each}.service": each for each in kinds}).save(system)
        report = run_doctor("--dir", directory, "--user=root", "--only=settings", "--only=ports")
        is_advised = "systemctl start mailraft-gateway" in str(report)
        assert ("--storage-only" in str(report.describe("warning"))) != is_advised
        return is_advised

    with mock.patch.object(Host, "set_permissions"):
        assert not advises_start("node")
        assert advises_start("node", "gateway")
        assert advises_start()
        system.link("/etc/systemd/system/multi-user.target.wants/mailraft-gateway.service", "unit")
        assert advises_start("node")


def test_a_node_on_a_name_with_a_loopback_address(
    host: InstalledHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Debian's line for the host's own name is reported as the cause."""
    _, port = split_address(host.values["node-1"]["listen_address"])
    host.write_settings("node-1", listen_address=f"mail1.example.org:{port}")
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda _, *others, **options: resolve("127.0.1.1", *others, **options),
    )
    host.run_doctor("settings").expect("warning", "node-1", "127.0.1.1", "/etc/hosts")


def test_an_unsynchronized_clock(host: InstalledHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """A clock without an NTP client is a warning."""
    monkeypatch.setattr(clock, "read_synchronization", lambda: False)
    host.run_doctor("clock").expect("warning", "not synchronized", "timedatectl set-ntp true")


def test_a_host_without_a_key_for_the_test_account(host: InstalledHost) -> None:
    """A delivery that cannot be tested is not passed silently."""
    (host.certs / "doctor.key").unlink()
    host.write_settings("gateway", postfix_maps_address=None)
    report = host.run_doctor("delivery", options=["--postfix-dir", host.root / "missing"])
    report.expect("warning", "no delivery was tested", "certs issue doctor")
