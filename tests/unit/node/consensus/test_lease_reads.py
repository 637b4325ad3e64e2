"""How a replica serves LEASE reads. tests/sim/lease_scenarios.py tests when a lease is valid."""

from __future__ import annotations

import asyncio
import time

import pytest
from tests.unit.node.consensus.test_reads import FakeConsensusStatus, apply, new_replica

from mailraft.node.replica.shard import ReadPoint, Replica
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels

LEASE = common_pb2.CONSISTENCY_LEASE


def new_leaseholder(index: int, level: int = feature_levels.LEVEL) -> Replica:
    """Return a leader that has applied entry 10, and whose lease supplies the given index."""
    consensus = FakeConsensusStatus()
    consensus.leased_index, consensus.level = index, level
    return new_replica(consensus=consensus)


async def begin_read(
    replica: Replica, level: common_pb2.Consistency.ValueType = LEASE
) -> asyncio.Task[ReadPoint]:
    """Start a read, and let it run until it finishes or first waits."""
    task = asyncio.create_task(replica.read(level, deadline_s=time.monotonic() + 5))
    await asyncio.sleep(0)
    return task


async def test_a_read_under_a_lease_does_not_wait() -> None:
    """A read under a lease needs no task switch and no Raft step."""
    replica = new_leaseholder(10)
    point = (await begin_read(replica)).result()
    assert (point.index, point.age_ms, point.consistency_met) == (10, 0, LEASE)
    assert not replica.has_pending
    assert (replica.lease_hits, replica.lease_misses) == (1, 0)


async def test_a_read_under_a_lease_waits_for_committed_entries() -> None:
    """A read sees every committed entry, because a follower may already have served it."""
    replica = new_leaseholder(12)
    assert replica.read_under_lease() is None
    reads = [await begin_read(replica) for _ in range(2)]
    assert replica.next_read() is None, "no round trip is needed"
    apply(replica, 11)
    await asyncio.sleep(0)
    assert not any(read.done() for read in reads)
    apply(replica, 12)
    assert [(await read).index for read in reads] == [12, 12]
    assert not replica.has_caught_up(), "the age for BOUNDED reads does not depend on a lease"


@pytest.mark.parametrize(
    ("index", "feature_level", "consistency"),
    [
        (0, feature_levels.LEVEL, LEASE),
        (10, feature_levels.LEASE_READS - 1, LEASE),
        (10, feature_levels.LEVEL, common_pb2.CONSISTENCY_LINEARIZABLE),
    ],
    ids=["no lease", "upgrade not finalized", "linearizable"],
)
async def test_read_index_is_used(
    index: int, feature_level: int, consistency: common_pb2.Consistency.ValueType
) -> None:
    """A read that cannot or must not use a lease waits for ReadIndex."""
    replica = new_leaseholder(index, feature_level)
    read = await begin_read(replica, consistency)
    token = replica.next_read()
    assert token is not None
    assert not read.done()
    replica.on_read_index(token, 10)
    assert (await read).consistency_met == consistency
    assert (replica.lease_hits, replica.lease_misses) == (0, int(consistency == LEASE))


async def test_a_stopped_replica_does_not_use_its_lease() -> None:
    """Stopping a replica fails the reads that wait under its lease, and all later ones."""
    behind, current = new_leaseholder(11), new_leaseholder(10)
    read = await begin_read(behind)
    for replica in (behind, current):
        replica.stop("stopped")
    with pytest.raises(errors.ShuttingDownError):
        await read
    assert current.read_under_lease() is None
