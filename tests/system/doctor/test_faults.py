"""Runs `mailraft doctor` against real processes with real faults. Run it with `make doctor`."""

from __future__ import annotations

import asyncio
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.compat.logins.directory_server import find_missing_requirement, run_slapd
from tests.system.faults.clocks import JumpingChild, faketime_library

import commands
from doctor_host import InstalledHost, Report, run_doctor
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

pytestmark = pytest.mark.timeout(300)


def wait_for_failure(run: Callable[[], Report], text: str) -> Report:
    """Repeat a run until it reports a failure that takes the cluster a moment to notice."""
    while text not in "".join((report := run()).describe("failed")):
        time.sleep(0.5)
    return report


@pytest.mark.parametrize("insecure", [False, True])
async def test_beside_up(tmp_path: Path, insecure: bool) -> None:
    """Without arguments, the command finds a local cluster and delivers over LMTP."""
    options = LocalOptions(nodes=1, shards=1, insecure=insecure, imap_port=0, lmtp_port=0)
    async with LocalCluster(tmp_path / ".mailraft", options) as cluster:
        await cluster.wait_ready()
        while not await asyncio.to_thread(is_ready, cluster):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        output = await commands.run("doctor", directory=tmp_path)
        print(output)
        assert "returned the message from INBOX" in output
        async with cluster.client() as client:
            assert [each async for each in client.list_accounts()] == []
    output = await commands.run("doctor", "--only=ports", directory=tmp_path, expect=1)
    assert f"run `mailraft up --dir {cluster.folder}`" in output


def is_ready(cluster: LocalCluster) -> bool:
    """Return whether all processes are ready. A gateway probes the store only every 5 s."""
    return run_doctor("--dir", cluster.folder, "--only=processes").exit_code == 0


@pytest.mark.skipif(faketime_library() is None, reason="libfaketime is not installed")
def test_a_wrong_clock_and_lost_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A clock that jumps, a dead node and a lost majority each get their own advice."""
    monkeypatch.setattr("doctor_host.ChildProcess", JumpingChild)
    with InstalledHost(tmp_path, nodes=3).running() as host:
        assert host.run_doctor("clock", "cluster").exit_code == 0
        host.children["node-1"].jump(120)
        report = wait_for_failure(lambda: host.run_doctor("clock"), "ahead of the others")
        report.expect("failed", "set-ntp true")
        host.children["node-1"].jump(0)
        host.children["node-3"].kill()
        host.run_doctor("cluster").expect("failed", "n3: this host cannot reach", "firewall")
        host.children["node-2"].kill()
        report = wait_for_failure(
            lambda: host.run_doctor("cluster"), "1 of 1 shards have no leader"
        )
        report.expect("failed", "quorum-lost.md")
        wait_for_failure(lambda: host.run_doctor("processes"), "gateway: the process is not ready")
        host.children["node-1"].kill()
        host.run_doctor("cluster").expect("failed", "the server does not respond")


def test_unusual_gateways(tmp_path: Path) -> None:
    """The delivery works behind a local load balancer, on a Unix socket and with global scripts."""
    host = InstalledHost(tmp_path)
    script = host.directory / "all.sieve"
    script.write_text('require ["fileinto", "mailbox"]; fileinto :create "Filed mail";')
    host.write_settings(
        "gateway",
        imaps_address=None,
        imap_address=host.get_address("imaps"),
        lmtp_address=str(tmp_path / "lmtp"),
        proxy_protocol_networks=["127.0.0.1"],
        sieve_before=[script],
        server=f"{host.values['gateway']['server']},127.0.0.1:{ports.choose(1)[0]}",
    )
    no_postfix = ["--postfix-dir", tmp_path / "missing"]
    with host.running():
        report = host.run_doctor("ports", "cluster", "postfix", "delivery", options=no_postfix)
        report.expect("ok", "returned the message from Filed mail")
        report.expect("ok", "ports gateway: listens on")
        report.expect("failed", "correct the setting `server`")
        report.expect("failed", "postconf", "--postfix-dir")
        script.write_text("discard;")
        report = wait_for_failure(
            lambda: host.run_doctor("delivery", options=no_postfix), "arrived"
        )
        report.expect("failed", "a global Sieve script may have discarded")
        report.expect("ok", "deleted the account")


@pytest.mark.skipif(bool(find_missing_requirement()), reason="slapd or bonsai is not installed")
async def test_a_gateway_that_uses_only_ldap(tmp_path: Path) -> None:
    """A directory that works, rejects the service password or is down is reported as such."""
    host = InstalledHost(tmp_path)
    (tmp_path / "slapd").mkdir()

    async def run(*checks: str) -> Report:
        options = ["--postfix-dir", tmp_path / "missing"]
        return await asyncio.to_thread(host.run_doctor, *checks, options=options)

    async with run_slapd(tmp_path / "slapd") as slapd:
        host.write_settings("gateway", login_backends=["ldap"], ldap=slapd.build_settings())
        with host.running():
            report = await run("settings", "services", "delivery")
        assert report.describe("failed") == []
        report.expect("ok", "the login back end ldap responds")
        report.expect("skipped", "IMAP", "login_backends omits the store")
        async with slapd.stopped():
            (await run("services")).expect("failed", "ldap is unavailable", "the table [ldap]")
        (slapd.directory / "password").write_text("wrong")
        (await run("services")).expect("failed", "ldap is unavailable", "bind")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system")
@pytest.mark.parametrize(("used", "label"), [("7M", "WARN"), ("8000K", "FAIL")])
def test_a_full_disk(tmp_path: Path, used: str, label: str) -> None:
    """A disk that is nearly full is a warning, and one below the node's reserve is a failure."""
    host = InstalledHost(tmp_path)
    data = tmp_path / "node-1"
    data.mkdir()
    script = f'mount -t tmpfs -o size=8M none {data} && fallocate -l {used} {data}/x && exec "$@"'
    doctor = (*commands.COMMAND, "doctor", "--dir", host.directory, "--only=disks")
    command = ["unshare", "--mount", "sh", "-c", script, "sh", *doctor]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout.startswith(f"{label}  disks         node-1: {data}"), result.stderr
    assert "disk-full.md" in result.stdout
    assert result.returncode == (label == "FAIL")
