"""A node stops every kind of copy before it fills the disk, and continues when there is space."""

from __future__ import annotations

from random import Random
from unittest.mock import AsyncMock, Mock

import pytest
from prometheus_client import CollectorRegistry

from mailraft.internal.v1 import control_pb2, raft_pb2, snapshot_pb2
from mailraft.node.admin.replica_sizes import estimate_replica_sizes
from mailraft.node.common.interfaces import Configuration, Entry, EntryKind, replica_id
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.host import RaftHost
from mailraft.node.consensus.messages import FrameReceived, entry_to_wire
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.engine import keys
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.errors import NoSpaceError
from mailraft.node.engine.store import NodeStore
from mailraft.node.peers import snapshot_receiver, snapshot_sender
from mailraft.node.peers.snapshot_receiver import SnapshotReceiver
from mailraft.node.recovery.copy_import import import_copy
from mailraft.node.repair import copy_reader
from mailraft.node.runtime import copy_space
from mailraft.node.runtime.copy_space import CopySpaceError
from mailraft.node.runtime.dropped_replicas import reclaim_once
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.node.runtime.splitter import Splitter
from three_nodes import SHARD, ThreeNodes, wait_until

MIB = 1 << 20
LOCAL = replica_id(1, 1)
LEADER = replica_id(2, 1)
VOTING = 1
LEARNING = 2


def set_free_space(store, free_mib):
    """Put a store on a disk of 1,000 MiB, whose reserve is 100 MiB."""
    store.disk_usage = lambda: DiskUsage(1_000 * MIB, free_mib * MIB)


@pytest.fixture
async def runtime(tmp_path):
    """Yield the runtime of a node that is a voter of one shard and a learner of another."""
    store = NodeStore.open(tmp_path, cluster_id="test", node=1)
    store.create_group(VOTING, LOCAL, Configuration(1, (LOCAL, LEADER)))
    store.create_group(LEARNING, LOCAL, Configuration(1, (LEADER,), (LOCAL,)))
    host = RaftHost(1, seed=1)
    for group in (VOTING, LEARNING):
        host.add_group(now_s(), group, store.load(group), store.log(group))
    result = Runtime(store, host, RaftSettings(), NodeMetrics(CollectorRegistry()))
    yield result
    result.close()
    store.close()


@pytest.mark.parametrize(
    ("group", "commit_index", "free_mib", "kept"),
    [
        (LEARNING, 9, 200, 3),
        (LEARNING, 9, 128, 1),
        (VOTING, 9, 50, 3),
        (VOTING, 9, 20, 0),
        (VOTING, 1, 20, 3),
    ],
)
async def test_a_catch_up_stops_where_it_no_longer_fits(
    runtime, group, commit_index, free_mib, kept
):
    """The appends of one step count together, and a voter may use most of the reserve."""
    set_free_space(runtime.store, free_mib)
    append = {
        "prev_log_index": 1,
        "commit_index": commit_index,
        "entries": [{"index": 2, "bodies": [bytes(MIB)]}],
    }
    frame = raft_pb2.ExchangeRequest(envelopes=[{"group": group, "append_entries": append}] * 3)
    runtime.submit(FrameReceived(2, 1, frame))
    runtime._step()
    assert len(frame.envelopes) == kept


async def test_entries_that_the_log_has_need_no_space(runtime):
    """A leader that repeats them must get a reply, or the follower would never receive more."""
    set_free_space(runtime.store, 1)
    append = {"commit_index": 9, "entries": [{"index": 1, "bodies": [bytes(MIB)]}]}
    frame = raft_pb2.ExchangeRequest(envelopes=[{"group": VOTING, "append_entries": append}])
    runtime.submit(FrameReceived(2, 1, frame))
    runtime._step()
    assert frame.envelopes


async def test_two_snapshots_are_not_promised_the_same_space(runtime):
    """The second is refused before any of it is sent."""
    set_free_space(runtime.store, 275)
    receiver = SnapshotReceiver(None, runtime)
    receiver._begin(snapshot_pb2.SnapshotOffer(group=VOTING, size_bytes=100 * MIB))
    with pytest.raises(CopySpaceError, match=r"shard 2 needs at least 50\.0 MiB more"):
        receiver._begin(snapshot_pb2.SnapshotOffer(group=LEARNING, size_bytes=100 * MIB))


async def test_a_full_voter_accepts_a_snapshot_that_frees_space(runtime):
    """It could otherwise never learn that the mail on its disk was deleted."""
    set_free_space(runtime.store, 90)
    runtime.copy_space.set_replica_sizes({VOTING: 40 * MIB})
    receiver = SnapshotReceiver(None, runtime)
    with pytest.raises(CopySpaceError):
        receiver._begin(snapshot_pb2.SnapshotOffer(group=VOTING, size_bytes=50 * MIB))
    assert receiver._begin(snapshot_pb2.SnapshotOffer(group=VOTING, size_bytes=30 * MIB))


async def test_a_fork_waits_until_all_of_it_fits(runtime):
    """The disk is not full, and has space for the next step."""
    splitter = Splitter(None, runtime, BackgroundBudget(), stamp_ms=int)
    runtime.store.forks.begin(VOTING, 3, token=1)
    runtime.copy_space.set_replica_sizes({VOTING: 100 * MIB})
    for free_mib, has_begun in ((200, False), (250, True)):
        set_free_space(runtime.store, free_mib)
        await splitter._copy(VOTING)
        assert bool(runtime.store.forks.by_parent[VOTING].copied_families) == has_begun


async def test_a_recovery_import_that_does_not_fit_is_deleted(runtime):
    """Its generation is durable before the first row, and is marked so that it is reclaimed."""

    async def read_frames():
        assert runtime.store.durable_sequence == runtime.store.sequence
        yield copy_reader.PACK, bytes(2 * MIB)

    set_free_space(runtime.store, 126)
    with pytest.raises(CopySpaceError):
        await import_copy(runtime, VOTING, read_frames(), (1, 1))
    assert runtime.store.list_dropped()
    assert not runtime.copy_space.list_copies()


async def test_a_recovery_import_needs_space_for_the_entries_in_memory(runtime, monkeypatch):
    """They reach the disk together at the end. A flush makes space before the import fails."""
    monkeypatch.setattr(copy_space, "DELETION_POLL_S", 0)
    offer = snapshot_pb2.SnapshotOffer(digest=bytes(2 * MIB)).SerializeToString()
    entry = entry_to_wire(Entry(2, 1, EntryKind.COMMAND, bytes(2 * MIB))).SerializeToString()
    received_mib = []

    async def read_frames():
        yield copy_reader.APPLIED, offer
        for number in range(3):
            received_mib.append(runtime.copy_space.get_progress(VOTING).received_bytes // MIB)
            if number == 1:
                runtime.store.write_local_record(b"unflushed", bytes(2 * MIB))
            yield copy_reader.ENTRY, entry

    set_free_space(runtime.store, 130)  # Copies stop at 125 MiB.
    with pytest.raises(CopySpaceError):
        await import_copy(runtime, VOTING, read_frames(), (1, 2))
    assert received_mib == [2, 4, 6]


async def test_a_removed_replica_is_reclaimed_only_if_the_flush_fits(runtime, monkeypatch):
    """A flush that ran out of space would end the node that has just shed the replica."""
    store = runtime.store
    store.load_rows(LEARNING, keys.BODY, [(b"body", bytes(2 * MIB))])
    store.remove_group(LEARNING)
    with monkeypatch.context() as patch:
        patch.setattr(store._backend, "usage", lambda: DiskUsage(1_000 * MIB, MIB))
        with pytest.raises(NoSpaceError, match="flushing the memtables needs"):
            await reclaim_once(store)
    assert await reclaim_once(store)


def test_the_estimate_omits_cold_mail_garbage_and_partial_copies():
    """Both shards have the same amount of mail, of which one keeps a quarter on the disk."""
    report = control_pb2.ReportResponse(disk_used_bytes=9_000, disk_live_bytes=550)
    report.replicas.add(group=1, size_bytes=800, cold_bytes=300)
    report.replicas.add(group=2, size_bytes=800, fork_copied_bytes=50)
    report.replicas.add(group=3, replica_id=replica_id(1, 1, witness=True))
    assert estimate_replica_sizes(report) == {1: 100, 2: 400, 3: 0}


async def test_a_copy_is_not_refused_for_its_part_in_the_memtables(runtime):
    """The copy fits once the rows that it has received are stored only once."""
    space = runtime.copy_space
    set_free_space(runtime.store, 130)
    space.admit(LEARNING, MIB, received_bytes=0, size_bytes=4 * MIB)
    runtime.store.write_local_record(b"received", bytes(3 * MIB))
    assert space.measure_available_bytes() < 3 * MIB
    await space.flush_if_needed(LEARNING, MIB)
    space.admit(LEARNING, MIB, received_bytes=MIB, size_bytes=4 * MIB)


@pytest.mark.slow
async def test_a_snapshot_of_unknown_size_is_abandoned_and_repeated(tmp_path, monkeypatch):
    """The receiver deletes the part that has arrived, and refuses retries until it has space."""
    monkeypatch.setattr(snapshot_sender, "RETRY_WITHOUT_SPACE_S", 0.1)
    limits = CompactionLimits(entries_max=8, follower_bytes_max=1_000)
    async with ThreeNodes(tmp_path, RaftSettings(compaction=limits)) as nodes:
        async with nodes.client() as mail:
            await mail.create_account("alice")
            await nodes.settle()
            await nodes.stop(3)
            for seed in range(40):
                await mail.deliver(b"\r\n" + Random(seed).randbytes(100_000), to=["alice"])
        await nodes.start(3)
        receiver = nodes.running[3]._snapshot_receiver
        store = nodes.store(3)
        store.disk_usage = lambda: DiskUsage(
            1_000 * MIB, 127 * MIB - sum(e.received_bytes for e in receiver._receiving.values())
        )
        await wait_until(lambda: sum(each.failed for each in nodes.metrics()) >= 4)
        assert not receiver._receiving
        assert store._state(SHARD).metadata.reserved_generation == store.generation(SHARD) + 1
        set_free_space(store, 500)
        await nodes.settle()


async def test_a_pack_that_does_not_fit_counts_against_the_next_offer(runtime, monkeypatch):
    """A busy sender has large packs, so the stored ones can understate the size of a snapshot."""
    set_free_space(runtime.store, 127)  # Copies stop at 125 MiB.
    monkeypatch.setattr(snapshot_receiver, "require_caller_certificate", AsyncMock())
    monkeypatch.setattr(snapshot_receiver, "check_addressing", Mock(return_value=""))
    monkeypatch.setattr(snapshot_receiver, "pack_from_wire", lambda _: Mock(size_bytes=3 * MIB))
    receiver = SnapshotReceiver(None, runtime)
    offer = snapshot_pb2.SnapshotOffer(group=LEARNING, to_replica=LOCAL, index=9)

    async def send():
        yield snapshot_pb2.InstallSnapshotRequest(offer=offer)
        yield snapshot_pb2.InstallSnapshotRequest(pack={})

    assert [each.lacks_space async for each in receiver.serve(send(), None)] == [False, True]
    assert [each.lacks_space async for each in receiver.serve(send(), None)] == [True]


async def test_a_snapshot_needs_space_only_for_its_remaining_packs(runtime, monkeypatch):
    """A snapshot that barely fits is not refused for the space that its earlier packs occupy."""
    set_free_space(runtime.store, 134)  # Copies stop at 125 MiB.
    receiver = SnapshotReceiver(None, runtime)
    offer = snapshot_pb2.SnapshotOffer(group=LEARNING, to_replica=LOCAL, size_bytes=8 * MIB)
    receiving = receiver._begin(offer)
    monkeypatch.setattr(receiving.sink, "add", lambda _: None)

    async def send_packs():
        rows = bytes(2 * MIB)
        for number in range(4):
            set_free_space(runtime.store, 134 - 2 * number)
            yield snapshot_pb2.InstallSnapshotRequest(pack={"number": number, "rows": rows})

    receiving.stream = send_packs()
    responses = [each async for each in receiver._receive_packs(receiving.stream, receiving)]
    assert len(responses) == 4
