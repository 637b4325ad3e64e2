"""Tests the check that precedes the restart of a node."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest

from mailraft.cluster.control import safe_to_stop
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.setup import quorum
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure
from three_nodes import run_three_nodes


def _make_map(*hosts: int) -> cluster_pb2.ClusterMap:
    nodes = [
        cluster_pb2.Node(id=n, name=f"n{n}", address=f"10.0.0.{host}:{n}", weight_milli=1000)
        for n, host in enumerate(hosts, 1)
    ]
    return mapfile.make(nodes, 2)


def test_the_slots_of_different_hosts_are_apart() -> None:
    """Whenever installers start, the slots of two hosts are separated by the guard time."""
    cluster_map = _make_map(1, 1, 2, 3)
    for first, second in itertools.product(range(0, 40, 3), repeat=2):
        for pair in ((1, 3), (2, 4), (3, 4)):
            slots = map(quorum.find_slot, [cluster_map] * 2, pair, (first, second), strict=True)
            (start, end), (next_start, _) = sorted(slots)
            assert min(first, second) <= start < end <= next_start - quorum.GUARD_S


async def test_each_check_uses_the_current_map(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that moves away during the wait does not block the restart forever."""
    current = _make_map(1, 2, 3)

    async def check(pool: NodePool, _node: int) -> quorum.QuorumVerdict:
        nonlocal current
        current = _make_map(1, 2, 3, 4)
        return quorum.QuorumVerdict("" if len(pool.map.nodes) == 4 else "n3 does not respond")

    monkeypatch.setattr(quorum, "check", check)
    monkeypatch.setattr(quorum, "SLOT_S", 0.01)
    assert not (await quorum.wait_for_permission(lambda: current, 1, Insecure(), 20)).obstacle


def test_the_verdict_is_printed_for_the_installer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The module reads a node's settings, and prints the fields that the installer expects."""
    address = f"{ports.LOOPBACK}:{ports.choose(1)[0]}"
    node = cluster_pb2.Node(id=1, name="n1", address=address, weight_milli=1000)
    mapfile.save(tmp_path / "map.json", mapfile.make([node], 1))
    config = tmp_path / "node-1.toml"
    config.write_text(
        f"node = 1\nlisten_address = '{address}'\n"
        "data_dir = 'data'\nmap_file = 'map.json'\ninsecure = true\n"
    )
    monkeypatch.setattr(quorum, "SLOT_S", 0.01)
    monkeypatch.setattr(safe_to_stop, "CATCH_UP_S", 0)
    quorum.main(str(config), "0")
    verdict = json.loads(capsys.readouterr().out)
    assert (verdict["obstacle"], "n1" in verdict["warning"]) == ("", True)
    assert verdict["valid_until"] > 0


@pytest.mark.slow
async def test_the_check_asks_real_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The check names a node that has stopped, and passes with a full majority or with none."""
    monkeypatch.setattr(safe_to_stop, "REPORT_TIMEOUT_S", 20)
    async with run_three_nodes(tmp_path) as cluster, NodePool(cluster.map, Insecure()) as pool:
        while (await quorum.check(pool, 1)).obstacle:
            pass  # The replicas of a new shard catch up shortly after the election.
        await cluster.stop(3)
        assert "n3 does not respond" in (await quorum.check(pool, 1)).obstacle
        await cluster.stop(2)
        while (await quorum.check(pool, 1)).obstacle:
            pass  # The remaining node soon notices that it has no leader.
