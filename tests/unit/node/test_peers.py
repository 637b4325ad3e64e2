"""Heartbeats, votes and acknowledgements never wait behind message bodies."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from mailraft.client import AsyncClient
from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.frames import FrameBuilder, is_bulk
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.peers import streams as peers
from mailraft.node.peers.service import PeerService
from three_nodes import SHARD, ThreeNodes, wait_until

LARGE_BYTES = 2 * 1024 * 1024  # This is larger than the HTTP/2 flow control window.
ELECTION_S = RaftSettings().election_timeout_max_s


@pytest.fixture
async def stuck(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Return a set of node numbers; a node in the set stops reading its bulk streams."""
    result: set[int] = set()
    exchange = PeerService.Exchange

    async def stalling_exchange(service: Any, frames: Any, context: Any) -> Any:
        async def stalled_frames() -> AsyncIterator[raft_pb2.ExchangeRequest]:
            async for frame in frames:
                while is_bulk(frame) and service._view.node in result:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
                yield frame

        return await exchange(service, stalled_frames(), context)

    monkeypatch.setattr(PeerService, "Exchange", stalling_exchange)
    return result


@pytest.fixture
async def nodes(tmp_path: Path, stuck: set[int]) -> AsyncIterator[ThreeNodes]:
    """Yield a running cluster of three nodes with an elected leader."""
    result = ThreeNodes(tmp_path)
    for number in (1, 2, 3):
        await result.start(number)
    await wait_until(lambda: result.leader != 0)
    yield result
    stuck.clear()
    for number in list(result.running):
        await result.stop(number)


def term(nodes: ThreeNodes, number: int) -> int:
    """Return the shard's term as a node knows it."""
    return next(iter(nodes.running[number].replicas())).leadership.term


def queued_bytes(nodes: ThreeNodes, sender: int, receiver: int) -> int:
    """Return the bytes of appends that are queued from one node to another."""
    return _link(nodes, sender, receiver)._bulk._queue_bytes


async def deliver_large(mail: AsyncClient, count: int) -> list[asyncio.Task[object]]:
    """Start `count` deliveries of large incompressible messages, and return their tasks."""
    noise = random.Random(13)
    return [
        asyncio.create_task(
            mail.deliver(b"Subject: large\r\n\r\n" + noise.randbytes(LARGE_BYTES), to=["alice"])
        )
        for _ in range(count)
    ]


@pytest.mark.slow
@pytest.mark.timeout(90)
async def test_a_stuck_bulk_stream_causes_no_election(nodes: ThreeNodes, stuck: set[int]) -> None:
    """A leader keeps its term while flow control blocks its appends to both followers.

    Nothing commits for several election timeouts, and everything commits once they read again.
    """
    leader, first_term = nodes.leader, term(nodes, nodes.leader)
    followers = [number for number in (1, 2, 3) if number != leader]
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await wait_until(nodes.is_converged)
        applied = nodes.applied(leader)[0]
        stuck.update(followers)
        deliveries = await deliver_large(mail, 4)
        await wait_until(lambda: all(queued_bytes(nodes, leader, number) for number in followers))
        await asyncio.sleep(5 * ELECTION_S)
        assert nodes.leader == leader
        assert {term(nodes, number) for number in (1, 2, 3)} == {first_term}
        for number in followers:
            replica = next(iter(nodes.running[number].replicas()))
            await wait_until(lambda replica=replica: replica.heard_age_ms() < ELECTION_S * 1000)
        assert nodes.applied(leader)[0] == applied, "nothing can be committed meanwhile"
        stuck.clear()
        await asyncio.gather(*deliveries)
    await wait_until(nodes.is_converged)
    assert term(nodes, leader) == first_term


@pytest.mark.slow
@pytest.mark.timeout(60)
async def test_a_stuck_bulk_stream_does_not_delay_a_leadership_transfer(
    nodes: ThreeNodes, stuck: set[int]
) -> None:
    """A node whose bulk streams are stuck still takes part in an election and follows the
    winner.
    """
    leader = nodes.leader
    target, third = [number for number in (1, 2, 3) if number != leader]
    async with nodes.client() as mail:
        await mail.create_account("alice")
        await wait_until(nodes.is_converged)
        stuck.add(third)
        await asyncio.gather(*await deliver_large(mail, 4))
        await wait_until(lambda: queued_bytes(nodes, leader, third) > 0)
        node = nodes.running[leader]
        replica = next(iter(nodes.running[target].replicas())).replica
        assert await node._runtime.transfer(SHARD, replica, deadline_s=node.now_s() + ELECTION_S)
        follower = next(iter(nodes.running[third].replicas()))
        await wait_until(lambda: nodes.leader == target)
        await wait_until(lambda: follower.leadership.leader == replica, 2 * ELECTION_S)
        assert term(nodes, third) == term(nodes, target)
        await asyncio.sleep(2 * ELECTION_S)
        await wait_until(lambda: follower.heard_age_ms() < ELECTION_S * 1000)
        assert follower.leadership.leader == replica


@pytest.mark.slow
@pytest.mark.timeout(60)
async def test_peers_reconnect_to_a_restarted_node_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An incoming stream from a node makes its peer reconnect without the backoff delay."""
    monkeypatch.setattr(peers, "RECONNECT_MIN_S", 300.0)
    nodes = ThreeNodes(tmp_path)
    try:
        await nodes.start(1)
        await asyncio.sleep(1.0)  # Node 1 has failed to connect, and is now waiting.
        await nodes.start(2)
        await wait_until(lambda: all(_link(nodes, *pair)._up for pair in ((1, 2), (2, 1))))
    finally:
        for number in list(nodes.running):
            await nodes.stop(number)


def _link(nodes: ThreeNodes, sender: int, receiver: int) -> peers.PeerLink:
    return nodes.running[sender]._streams._links[receiver]


def _envelope(**body: Any) -> raft_pb2.Envelope:
    return raft_pb2.Envelope(group=SHARD, to_replica=2 << 32, **body)


def test_no_frame_holds_both_kinds() -> None:
    """Appends and other messages go into separate frames, each in their original order."""
    frames = FrameBuilder()
    append: Callable[[int], raft_pb2.AppendEntries] = lambda index: raft_pb2.AppendEntries(  # noqa: E731
        prev_log_index=index
    )
    frames.add(2, _envelope(append_entries=append(1)))
    frames.add(2, _envelope(append_reply=raft_pb2.AppendReply(success=True)))
    frames.add(2, _envelope(append_entries=append(2)))
    frames.control_frame(2).heartbeat.sequence = 7
    bulk = [frame for _, frame in frames.frames if is_bulk(frame)]
    control = [frame for _, frame in frames.frames if not is_bulk(frame)]
    assert [[e.append_entries.prev_log_index for e in frame.envelopes] for frame in bulk] == [
        [1, 2]
    ]
    assert [(len(frame.envelopes), frame.heartbeat.sequence) for frame in control] == [(1, 7)]


def test_each_queue_is_bounded() -> None:
    """A peer that reads nothing cannot make a send queue exceed its size limit."""
    queue = peers._SendQueue(1_000)
    frame = raft_pb2.ExchangeRequest(envelopes=[_envelope(term_notice=raft_pb2.TermNotice())])
    for _ in range(1_000):
        queue.put(frame)
    assert 1_000 - frame.ByteSize() < queue._queue_bytes <= 1_000
