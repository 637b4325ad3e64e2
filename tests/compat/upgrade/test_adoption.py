"""`mailraft setup` adopts and upgrades a cluster that was set up by hand with the last release."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from tests.compat.upgrade.release import InstalledRelease
from tests.system.setup.test_growth import (
    accepts_mail,
    check_mail,
    list_replica_hosts,
    read_over_imap,
    store_mail,
    wait_for_health,
    wait_until,
)

from mailraft.cluster.ops.certs import authority
from mailraft.cluster.process import settings
from setup_runs import Administrator, LoopbackHost, name_hosts


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[list[LoopbackHost]]:
    """Yield four hosts, whose processes end with the test."""
    with ExitStack() as stack:
        created = [LoopbackHost(tmp_path / f"host{number}", number) for number in (1, 2, 3, 4)]
        for host in created:
            stack.callback(host.kill)
        yield created


def set_up_by_hand(python: Path, folder: Path, hosts: list[LoopbackHost], port: int) -> None:
    """Create and start a cluster with the commands of the last release."""
    nodes = [f"--node={number}={host.address}:{port}" for number, host in enumerate(hosts, 1)]
    for arguments in (
        ["certs", "init", f"--dir={folder}", "--nodes=3"],
        ["config", "map", str(folder / "map.json"), "--shards=4", *nodes],
    ):
        subprocess.run([python, "-P", "-m", "mailraft.cluster.cli", *arguments], check=True)
    for number, host in enumerate(hosts, 1):
        host.root.mkdir()
        values = {
            "node": number,
            "listen_address": f"{host.address}:{port}",
            "data_dir": host.locate(f"/var/lib/mailraft/node-{number}"),
            "map_file": folder / "map.json",
            "certs_folder": folder,
        }
        settings.dump(host.root / "manual.toml", values)
        arguments = ["node", f"--config={host.root / 'manual.toml'}", "--with-parent"]
        host.start("manual", arguments, {}, python)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_adoption(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    hosts: list[LoopbackHost],
    before: InstalledRelease,
) -> None:
    """The mail survives, a node can be downgraded meanwhile, and the cluster can then grow."""
    old_python, manual = before.python, tmp_path / "cluster"
    admin = Administrator(tmp_path, monkeypatch)
    set_up_by_hand(old_python, manual, hosts[:3], admin.port)
    with monkeypatch.context() as patch:
        patch.setenv("MAILRAFT_SERVER", f"{hosts[0].address}:{admin.port}")
        patch.setenv("MAILRAFT_CERTS", str(manual))
        wait_for_health(admin)
        store_mail(admin)

    options = [*admin.list_first_options(), f"--adopt={manual}"]
    assert "no host has the address of the node n3" in admin.read_error(*options, *name_hosts(1, 2))
    assert "already listens" in admin.read_error(*admin.list_first_options(), *name_hosts(1, 2, 3))
    admin.setup(*options, *name_hosts(1, 2, 3), "--dry-run")
    assert not admin.directory.exists()
    report = admin.setup(*options, *name_hosts(1, 2, 3))
    assert [each["nodes"] for each in report["hosts"]] == [["n1"], ["n2"], ["n3"]]
    assert report["next_steps"][-1].startswith("when every node runs")
    assert admin.setup(*options)["issued_certificates"] == []

    first = hosts[0]
    first.kill()
    first.install(admin.open_bundle("mail1"), kinds=("node", "gateway"))
    wait_for_health(admin)
    wait_until(lambda: accepts_mail(first, "user0"))
    assert b"before the change" in read_over_imap(admin, first, "user0")
    first.kill()
    first.install(admin.open_bundle("mail1"), python=old_python)
    wait_for_health(admin)

    for number, host in enumerate(hosts[:3], 1):
        # The status can still have the last report of a node that was killed a moment ago.
        wait_until(lambda node=f"n{number}": not admin.run("check", "safe-to-stop", node).exit_code)
        host.kill()
        host.install(admin.open_bundle(host.name))
        wait_for_health(admin)
    wait_until(lambda: admin.setup()["next_steps"][-1].startswith("every node runs"))
    admin.run_json("upgrade", "finalize", "--yes")
    report = admin.setup(*name_hosts(4))
    assert not any("finalize" in each for each in report["next_steps"])
    assert authority.read_role(admin.directory / "certs", "gateway-mail1") == "gateway"
    hosts[3].install(admin.open_bundle("mail4"))
    wait_until(lambda: any("mail4" in each for each in list_replica_hosts(admin)))
    check_mail(admin)
