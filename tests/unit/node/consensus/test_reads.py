"""Tests of linearizable reads on a Replica, between the handler and the ReadIndex request."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

import pytest

from dict_view import DictView
from mailraft.node.common.interfaces import ApplyResult, Entry, EntryKind, Proposal, View
from mailraft.node.replica.shard import Leadership, ReadPoint, Replica
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels

LINEARIZABLE = common_pb2.CONSISTENCY_LINEARIZABLE


class NoopMachine:
    """A StateMachine that changes nothing."""

    def apply(self, _view: View, _entry: Entry) -> ApplyResult:
        return ApplyResult(())

    def encode(self, commands: Sequence[Proposal]) -> tuple[bytes, tuple[bytes, ...]]:
        return b"", ()


class FakeConsensusStatus:
    """A fake ConsensusStatus for a single replica that has no contact with any other."""

    leased_index = 0
    level = feature_levels.LEVEL

    def leader_heard_s(self) -> float:
        return time.monotonic()

    def lease_index(self) -> int:
        return self.leased_index

    def in_contact(self) -> frozenset[int]:
        return frozenset((7,))

    def durable(self) -> dict[int, int]:
        return {7: 10}

    def feature_level(self) -> int:
        return self.level

    def watch_durability(self) -> None:
        return


def new_replica(
    *, leader: int = 7, leading: bool = True, consensus: FakeConsensusStatus | None = None
) -> Replica:
    """Return replica 7 of a shard, which is the leader by default."""
    replica = Replica(
        1,
        7,
        NoopMachine(),
        DictView(),
        applied_index=10,
        wake=lambda: None,
        now=time.monotonic,
        consensus=consensus or FakeConsensusStatus(),
    )
    replica.set_leadership(Leadership(leader, 1, leading=leading))
    return replica


def begin_read(replica: Replica, *, within_s: float = 5.0) -> asyncio.Task[ReadPoint]:
    """Start a linearizable read, and return its task."""
    deadline_s = time.monotonic() + within_s
    return asyncio.create_task(replica.read(LINEARIZABLE, deadline_s=deadline_s))


def apply(replica: Replica, index: int) -> None:
    """Report an entry as applied, as the runtime does."""
    replica.on_applied(Entry(index, 1, EntryKind.COMMAND), ApplyResult(()))


def apply_with_reply(replica: Replica, index: int) -> None:
    """Report an entry with one command as applied, as the runtime does."""
    replica.on_applied(Entry(index, 1, EntryKind.COMMAND), ApplyResult((), ("reply",)))


async def test_waiting_reads_share_one_request() -> None:
    """All waiting reads share one ReadIndex request, and a later read gets a new one."""
    replica = new_replica()
    first = [begin_read(replica) for _ in range(3)]
    await asyncio.sleep(0)
    token = replica.next_read()
    assert token is not None
    assert replica.next_read() is None
    later = begin_read(replica)
    await asyncio.sleep(0)
    assert replica.next_read() == token + 1
    replica.on_read_index(token, 10)
    assert {point.index for point in await asyncio.gather(*first)} == {10}
    assert not later.done()
    replica.on_read_index(token + 1, 10)
    await later


async def test_a_read_waits_until_its_index_is_applied() -> None:
    """A read waits for its index, because an earlier view could lack acknowledged writes."""
    replica = new_replica()
    read = begin_read(replica)
    await asyncio.sleep(0)
    token = replica.next_read()
    assert token is not None
    replica.on_read_index(token, 12)
    apply(replica, 11)
    await asyncio.sleep(0)
    assert not read.done()
    apply(replica, 12)
    assert (await read).index == 12


async def test_a_follower_serves_a_read_too() -> None:
    """A follower gets the read index from its leader, and serves the read from its own state."""
    replica = new_replica(leader=8, leading=False)
    read = begin_read(replica)
    await asyncio.sleep(0)
    token = replica.next_read()
    assert token is not None
    replica.on_read_index(token, 10)
    assert (await read).index == 10


async def test_a_rejection_names_the_leader() -> None:
    """A read that is interrupted by a leader change fails with NotLeaderError."""
    replica = new_replica()
    read = begin_read(replica)
    await asyncio.sleep(0)
    token = replica.next_read()
    assert token is not None
    replica.set_leadership(Leadership(8, 2, leading=False))
    replica.on_read_rejected(token)
    with pytest.raises(errors.NotLeaderError):
        await read


async def test_without_a_leader_a_read_is_rejected_immediately() -> None:
    """A linearizable read fails with NoLeaderError if no leader is known."""
    with pytest.raises(errors.NoLeaderError):
        await begin_read(new_replica(leader=0, leading=False))


async def test_without_a_quorum_a_read_ends_at_its_deadline() -> None:
    """Without a quorum, a linearizable read fails instead of returning local data."""
    replica = new_replica()
    with pytest.raises(errors.QuorumUnavailableError):
        await begin_read(replica, within_s=0.02)


async def test_a_stopped_replica_fails_its_pending_reads() -> None:
    """Stopping a replica fails its reads, whether or not their index was already requested."""
    replica = new_replica()
    requested = begin_read(replica)
    await asyncio.sleep(0)
    assert replica.next_read() is not None
    waiting = begin_read(replica)
    await asyncio.sleep(0)
    replica.stop("shutting down")
    for read in (requested, waiting):
        with pytest.raises(errors.ShuttingDownError):
            await read
