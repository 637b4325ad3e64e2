"""Tests the check that precedes the restart of a node."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.setup import quorum
from mailraft.internal.v1.peer_service_pb2 import GetPositionResponse as Position
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure
from three_nodes import run_three_nodes

CURRENT = Position(applied_index=10)


def _make_map(*hosts: int) -> cluster_pb2.ClusterMap:
    nodes = [
        cluster_pb2.Node(id=n, name=f"n{n}", address=f"10.0.0.{host}:{n}", weight_milli=1000)
        for n, host in enumerate(hosts, 1)
    ]
    return mapfile.make(nodes, 2)


def _judge(
    hosts: int, positions: dict[int, Position], leaderless: range = range(0)
) -> quorum.QuorumVerdict:
    sample = {(shard, node): each for shard in range(3) for node, each in positions.items()}
    return quorum.judge(_make_map(*range(1, hosts + 1)), 1, sample, sample, leaderless)


@pytest.mark.parametrize(
    ("positions", "reason"),
    [
        ({2: CURRENT, 3: CURRENT}, ""),
        ({2: CURRENT}, "n3 does not respond"),
        ({2: CURRENT, 3: Position(applied_index=9)}, "n3 is catching up"),
        ({2: CURRENT, 3: Position(applied_index=10, amnesic=True)}, "n3 is rejoining"),
        ({}, "n2 does not respond, n3 does not respond"),
    ],
)
def test_both_other_voters_must_be_up_to_date(positions: dict[int, Position], reason: str) -> None:
    """A node may stop only if the other voters can form a majority without it."""
    assert _judge(3, positions).obstacle.partition("because ")[2] == reason


def test_a_node_without_a_majority_may_restart() -> None:
    """If no other voter responds and the node knows no leader, a restart loses nothing."""
    assert not _judge(3, {}, leaderless=range(3)).obstacle
    assert _judge(3, {2: CURRENT}, leaderless=range(3)).obstacle


@pytest.mark.parametrize("hosts", [1, 2])
def test_a_small_cluster_restarts_with_a_warning(hosts: int) -> None:
    """With one or two replicas, waiting cannot prevent the outage."""
    verdict = _judge(hosts, {2: CURRENT})
    assert (verdict.obstacle, "unavailable" in verdict.warning) == ("", True)


def test_the_slots_of_different_hosts_are_apart() -> None:
    """Whenever installers start, the slots of two hosts are separated by the guard time."""
    cluster_map = _make_map(1, 1, 2, 3)
    for first, second in itertools.product(range(0, 40, 3), repeat=2):
        for pair in ((1, 3), (2, 4), (3, 4)):
            slots = map(quorum.find_slot, [cluster_map] * 2, pair, (first, second))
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
    monkeypatch.setattr(quorum, "CATCH_UP_S", 0)
    quorum.main(str(config), "0")
    verdict = json.loads(capsys.readouterr().out)
    assert (verdict["obstacle"], "n1" in verdict["warning"]) == ("", True)
    assert verdict["valid_until"] > 0


@pytest.mark.slow
async def test_the_check_asks_real_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The check names a node that has stopped, and passes with a full majority or with none."""
    monkeypatch.setattr(quorum, "CALL_TIMEOUT_S", 20)
    async with run_three_nodes(tmp_path) as cluster, NodePool(cluster.map, Insecure()) as pool:
        while (await quorum.check(pool, 1)).obstacle:
            pass  # The replicas of a new shard catch up shortly after the election.
        await cluster.stop(3)
        assert "n3 does not respond" in (await quorum.check(pool, 1)).obstacle
        await cluster.stop(2)
        while (await quorum.check(pool, 1)).obstacle:
            pass  # The remaining node soon notices that it has no leader.
