"""Tests that real nodes report their links, disks and votes, and base their readiness on them."""

from __future__ import annotations

import errno
import math
import os
import shutil
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.setup import quorum
from mailraft.internal.v1.raft_pb2 import ExchangeRequest, HeartbeatAck
from mailraft.node.admin import disk_probe, readiness, voting
from mailraft.node.admin.disk_probe import DiskProbe
from mailraft.node.consensus.heartbeat import NEVER_S, OutgoingHeartbeats
from mailraft.node.peers import link
from mailraft.node.replica import shard
from mailraft.node.runtime import flusher
from mailraft.wire.credentials import Insecure
from three_nodes import ThreeNodes, deliver, run_three_nodes, wait_until


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[ThreeNodes]:
    """Yield three ready nodes."""
    async with run_three_nodes(tmp_path, messages=1) as cluster:
        await wait_until(lambda: not any(list_failures(cluster, each) for each in (1, 2, 3)))
        yield cluster


def list_failures(nodes: ThreeNodes, number: int) -> list[str]:
    """Return the names of a node's failing readiness checks."""
    return [name for name, reason in nodes.running[number].checks().items() if reason]


def drop_frames(
    monkeypatch: pytest.MonkeyPatch, is_lost: Callable[[int, int, ExchangeRequest], bool]
) -> None:
    """Drop each frame for which `is_lost(sender, receiver, frame)` is true."""
    send = link.PeerLink.send

    def filter_frame(self: link.PeerLink, frame: ExchangeRequest) -> None:
        if not is_lost(self._view.node, self._peer.node, frame):
            send(self, frame)

    monkeypatch.setattr(link.PeerLink, "send", filter_frame)


async def find_obstacle(nodes: ThreeNodes, number: int) -> str:
    """Return the reason why the installer would not restart a node."""
    async with NodePool(nodes.map, Insecure()) as pool:
        return (await quorum.check(pool, number)).obstacle


def test_an_acknowledgement_is_as_old_as_its_heartbeat() -> None:
    """A delayed acknowledgement, or one for an earlier process, does not prove a working link."""
    outgoing = OutgoingHeartbeats(100)
    heartbeat = outgoing.build_heartbeat(1.0)
    outgoing.on_ack(HeartbeatAck(sequence=7), 2.0)
    assert outgoing.acknowledged_s == NEVER_S
    outgoing.on_ack(HeartbeatAck(sequence=heartbeat.sequence), 9.0)
    assert outgoing.acknowledged_s == 1.0


@pytest.mark.parametrize(("code", "error"), [(errno.EIO, "failed"), (errno.ENOSPC, "")])
async def test_a_failed_disk_probe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, error: str
) -> None:
    """A failed write is reported unless the disk is merely full, and leaves no file behind."""

    def fail(_: int) -> None:
        raise OSError(code, "failed")

    monkeypatch.setattr(os, "fdatasync", fail)
    probe = DiskProbe(tmp_path, lambda: 0.0)
    probe.start()
    await wait_until(lambda: not probe.is_running)
    assert probe.error == error
    assert not os.listdir(tmp_path)  # noqa: PTH208


async def test_an_idle_node_notices_that_its_disk_has_recovered(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without new flushes, the alarm of a slow disk would stay, and the node would never lead."""
    monkeypatch.setattr(disk_probe, "PROBE_INTERVAL_S", 0.0)
    monkeypatch.setattr(flusher, "IDLE_AFTER_S", math.inf)
    runtime = nodes.running[1]._runtime
    runtime._flusher._durations_s.extend([30.0] * flusher.FLUSHES_KEPT)
    # A busy log has its own evidence.
    for _ in range(flusher.FLUSHES_KEPT):
        runtime.record_disk_probe(0.001)
    assert runtime.flush_ms == 30_000
    monkeypatch.setattr(flusher, "IDLE_AFTER_S", 0.0)

    def has_recovered() -> bool:
        nodes.registries[1].get_sample_value("mailraft_replicas_not_voting")
        return runtime.flush_ms < 30_000

    await wait_until(has_recovered)
    for _ in range(flusher.FLUSHES_KEPT):
        runtime.record_disk_probe(60.0)
    assert runtime.flush_ms < 30_000


@pytest.mark.slow
async def test_a_link_between_idle_followers(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check finds a one-way fault that has just begun, and both followers stay ready."""
    monkeypatch.setattr(voting, "LINK_GRACE_S", 1.0)
    leader = nodes.leader
    one, other = sorted({1, 2, 3} - {leader})
    drop_frames(monkeypatch, lambda sender, receiver, _: (sender, receiver) == (one, other))
    assert f"between n{one} and n{other} is down" in await find_obstacle(nodes, leader)
    read_metric = nodes.registries[other].get_sample_value
    await wait_until(lambda: read_metric("mailraft_peer_link_up", {"node": str(one)}) == 0)
    assert list_failures(nodes, one) == list_failures(nodes, other) == []


@pytest.mark.slow
async def test_a_node_that_cannot_send(nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower that hears its leader but cannot respond is not ready."""
    monkeypatch.setattr(voting, "LINK_GRACE_S", 0.0)
    follower = min({1, 2, 3} - {nodes.leader})
    drop_frames(monkeypatch, lambda sender, *_: sender == follower)
    await wait_until(lambda: list_failures(nodes, follower) == ["links"])


@pytest.mark.slow
async def test_a_follower_without_entries(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower that receives only heartbeats is not ready until the entries arrive."""
    monkeypatch.setattr(shard, "LAG_CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr(readiness, "LAG_MAX_S", 0.1)
    follower = max({1, 2, 3} - {nodes.leader})
    with monkeypatch.context() as fault:
        drop_frames(fault, lambda _, receiver, frame: receiver == follower and link.is_bulk(frame))
        async with nodes.client() as mail:
            await deliver(mail, 1)
        await wait_until(lambda: list_failures(nodes, follower) == ["data"])
    await wait_until(lambda: not list_failures(nodes, follower))


@pytest.mark.slow
async def test_a_rejoining_node(nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node with a new disk has all mail, but is not ready before every voter has responded."""
    empty, other = {1, 2, 3} - {nodes.leader}
    await nodes.stop(empty)
    shutil.rmtree(nodes.data_dir(empty))
    drop_frames(monkeypatch, lambda sender, receiver, _: (sender, receiver) == (other, empty))
    await nodes.start(empty)
    await wait_until(lambda: list_failures(nodes, empty) == ["votes"])
    monkeypatch.undo()
    await wait_until(lambda: not list_failures(nodes, empty))


@pytest.mark.slow
async def test_a_disk_that_hangs_while_idle(
    nodes: ThreeNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check finds a hung disk although no mail is being written."""
    released = threading.Event()
    monkeypatch.setattr(os, "fdatasync", lambda _: released.wait())
    try:
        assert "n3 cannot write to its disk" in await find_obstacle(nodes, 1)
    finally:
        released.set()
