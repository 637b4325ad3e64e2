"""A replica that has stopped on a read starts again only when it can read what it still needs."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest
from tests.unit.node.test_repairs import LAST_INDEX, run_three_shards

from mailraft.internal.v1 import repair_pb2
from mailraft.node.common.interfaces import AppendEntries, Entry, EntryKind
from mailraft.node.engine import keys
from mailraft.node.engine.errors import ReadFailedError
from mailraft.node.repair import resumption
from mailraft.wire import bodies

BASE_INDEX = 1
UNAPPLIED_INDEX = LAST_INDEX + 1


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Yield a node whose replica of shard 1 only votes, and has an entry that is not applied."""
    async with run_three_shards(tmp_path) as started:
        entry = Entry(UNAPPLIED_INDEX, 1, EntryKind.COMMAND, b"x", (bodies.encode(b"mail"),))
        started.store.write([AppendEntries(1, (entry,))])
        started.runtime.unreadable_replicas[1] = "a read has failed"
        started.now_s = 1_000.0
        monkeypatch.setattr(resumption, "time", SimpleNamespace(monotonic=lambda: started.now_s))
        yield started


async def try_to_resume(node, after_s=0.0):
    """Run one round, and return whether the replica has been started again."""
    node.now_s += after_s
    [task] = [each for each in node.repairs.declare_tasks() if each.name == "stopped replicas"]
    await task.run_round()
    return 1 not in node.runtime.unreadable_replicas


async def test_a_replica_resumes_with_its_whole_log_after_a_flush(node):
    """It stops voting first, because consensus takes all that is stored for durable at a start."""
    statuses = []
    flush = AsyncMock(side_effect=lambda: statuses.append(node.host.status(1)))
    with patch.object(node.runtime, "wait_durable", flush):
        assert await try_to_resume(node)
    assert statuses == [None]
    assert node.store.log_range(1) == (BASE_INDEX, UNAPPLIED_INDEX)
    assert node.host.status(1).last_index == UNAPPLIED_INDEX


@pytest.mark.parametrize(("duration_s", "pause_s"), [(0, resumption.RETRY_S), (30, 30)])
async def test_attempts_are_spaced_while_the_disk_fails(node, duration_s, pause_s):
    """They take at most half of the time, and a failed read condemns nothing."""

    def fail(_group):
        node.now_s += duration_s
        raise ReadFailedError("Input/output error")

    with patch.object(node.store, "load", fail):
        assert not await try_to_resume(node)
    assert not node.repairs.is_condemned(1)
    assert not await try_to_resume(node, pause_s - 0.5)
    assert await try_to_resume(node, 0.5)


async def test_a_corrupt_entry_condemns_the_replica(node):
    """Only a rebuild can replace the entry."""
    batch = node.store._backend.batch()
    batch.put(keys.LOG, keys.log_entry(1, 3), b"garbage")
    node.store._backend.write(batch)
    assert not await try_to_resume(node)
    assert node.repairs.is_condemned(1)


@pytest.mark.parametrize("is_hopeless", [False, True])
@pytest.mark.parametrize("index", [LAST_INDEX, UNAPPLIED_INDEX])
async def test_only_an_applied_entry_can_do_without_its_body(node, index, is_hopeless):
    """It leaves the log. For any other entry, the replica waits until all peers have searched."""
    node.store.discard_body(keys.body(1, node.store.generation(1), index, 0))
    response = repair_pb2.ReadBodiesResponse(searched=1) if is_hopeless else None
    node.peers.read_bodies = AsyncMock(return_value=response)
    is_applied = index == LAST_INDEX
    assert await try_to_resume(node) == is_applied
    assert node.repairs.is_condemned(1) == (is_hopeless and not is_applied)
    assert node.store.log_range(1)[0] == (LAST_INDEX if is_applied else BASE_INDEX)


async def test_a_replica_waits_for_a_body_that_may_become_readable(node):
    """Its entry stays in the log, even though it has been applied."""
    for index in (3, LAST_INDEX):
        node.store.discard_body(keys.body(1, node.store.generation(1), index, 0))

    def read_or_fail(index, _ordinal):
        if index == 3:
            raise ReadFailedError("Input/output error")

    with patch.object(node.store, "body_reader", return_value=read_or_fail):
        assert not await try_to_resume(node)
    assert node.store.log_range(1)[0] == BASE_INDEX
