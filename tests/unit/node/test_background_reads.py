"""Background work reads each body from its file on another thread, and without the GIL.

The kernel counts the bytes that each thread reads, so these tests do not depend on timing.
"""

import os
import threading
from collections import Counter
from copy import copy
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest import mock

import pytest

from cold_cluster import SHARD, run_cold_cluster
from mailraft.internal.v1 import (
    audit_service_pb2,
    audit_service_pb2_grpc,
    backup_service_pb2,
    backup_service_pb2_grpc,
    command_pb2,
)
from mailraft.migrate.exports.exporter import Exporter, ExportFormat, open_target
from mailraft.node.common.throttle import STEP_SCALE_MAX, StepSizer, Throttle
from mailraft.node.common.timing import EntryTimes
from mailraft.node.engine.rocks import RocksBackend
from mailraft.node.engine.stalls import StallMeter
from mailraft.node.mailstore.splits import ownership
from mailraft.node.peers import snapshot_sender
from mailraft.node.replica import disk_reads
from mailraft.node.runtime import housekeeper, pruning_prefetch
from mailraft.node.search_index import manager
from mailraft.node.services import reparse
from mailraft.wire import limits
from mailraft.wire.credentials import Insecure, open_channel
from splitting import ManualSplit

BODIES = 4
BODY_BYTES = 100_000  # All rows of the state together are smaller.
LARGE_BYTES = limits.BODY_IN_PAGE_MAX_BYTES + 1


def count_read_bytes():
    """Return the bytes that the calling thread has read from files."""
    return int(Path("/proc/thread-self/io").read_text("ascii").split()[1])


def record_reads(monkeypatch):
    """Return a counter of the bytes that the store reads, by whether that stops the event loop."""
    totals = Counter()
    loop_thread = threading.get_ident()

    def wrap(owner, name):
        original = getattr(owner, name)

        def counted(*arguments, **options):
            before = count_read_bytes()
            result = original(*arguments, **options)
            size_bytes = count_read_bytes() - before
            is_concurrent = name == "get_many" and threading.get_ident() != loop_thread
            if size_bytes > 200:  # Reading the counter itself counts too.
                totals["concurrent" if is_concurrent else "blocking"] += size_bytes
            return result

        monkeypatch.setattr(owner, name, counted)

    wrap(RocksBackend, "get")
    wrap(RocksBackend, "get_many")
    wrap(StallMeter, "measure")
    return totals


async def _call(cluster, stub, method, request):
    async with open_channel(cluster.address, Insecure()) as channel:
        return [each async for each in getattr(stub(channel), method)(request)]


async def _split(cluster):
    split = ManualSplit(cluster)
    await split.begin()
    await split.wait_for_forks()


async def _scrub_log(cluster):
    await cluster.node._scrub.check_replica(SHARD)


async def _scrub_bodies(cluster):
    last_index = cluster.replica.applied_index
    with mock.patch.object(cluster.store(), "log_range", return_value=(last_index, last_index)):
        await cluster.node._scrub.check_replica(SHARD)


async def _audit(cluster):
    request = audit_service_pb2.AuditBodiesRequest(group=SHARD)
    await _call(cluster, audit_service_pb2_grpc.AuditServiceStub, "AuditBodies", request)


async def _back_up(cluster):
    request = backup_service_pb2.ReadShardRequest(group=SHARD)
    await _call(cluster, backup_service_pb2_grpc.BackupServiceStub, "ReadShard", request)


async def _archive_log(cluster):
    request = backup_service_pb2.ReadLogRequest(group=SHARD, after_index=1)
    await _call(cluster, backup_service_pb2_grpc.BackupServiceStub, "ReadLog", request)


async def _send_snapshot(cluster):
    stream = mock.AsyncMock()
    stream.read.return_value.verdict = snapshot_sender.DONE
    feed = snapshot_sender._PackFeed(cluster.store().snapshot(SHARD))
    await cluster.node._snapshots._pump(stream, feed)


async def _index(cluster):
    await cluster.node.search_index.fill()


async def _reparse(cluster):
    node = cluster.node
    reparser = reparse.Reparser(node, node.replicas, Throttle(node.budget), node._metrics.rederived)
    with mock.patch.object(reparse, "PARSER_VERSION", reparse.PARSER_VERSION + 1):
        await reparser.run_once()


async def _move_to_cold_storage(cluster):
    await cluster.move_all()


async def _export(cluster):
    target = open_target(cluster.directory / "export", ExportFormat.MAILDIR)
    await Exporter(cluster.mail, "alice", target).run()


@pytest.mark.parametrize(
    "work",
    [
        _split,
        _scrub_log,
        _scrub_bodies,
        _audit,
        _back_up,
        _archive_log,
        _send_snapshot,
        _index,
        _reparse,
        _move_to_cold_storage,
        _export,
    ],
)
async def test_no_body_is_read_on_the_event_loop(tmp_path, monkeypatch, work):
    """Multi-gets on other threads read all bodies from the files, and nothing else reads one."""
    monkeypatch.setattr(manager, "START_DELAY_S", 3_600)
    async with run_cold_cluster(tmp_path) as cluster:
        await cluster.add_mail(BODIES, size_bytes=BODY_BYTES)
        await cluster.add_mail(1, size_bytes=LARGE_BYTES)
        cluster.store().flush_memtables()
        totals = record_reads(monkeypatch)
        await work(cluster)
        assert totals["concurrent"] >= BODIES * BODY_BYTES + LARGE_BYTES
        assert totals["blocking"] < BODY_BYTES


async def _add_records(cluster):
    await cluster.mail.create_account("alice")
    messages = [
        b"Subject: %s\r\n\r\n" % Random(n).randbytes(100).hex().encode() for n in range(300)
    ]
    await cluster.mail.append("alice", messages[:150])
    await cluster.mail.append("alice", messages[150:])


def _empty_caches(store):
    store.flush_memtables()
    list(store.evict_cached_blocks())


async def test_a_large_page_is_read_on_another_thread(tmp_path, monkeypatch):
    """The listing of an export shows the state at its start, although messages change meanwhile."""
    monkeypatch.setattr(manager, "START_DELAY_S", 3_600)
    async with run_cold_cluster(tmp_path) as cluster:
        await _add_records(cluster)
        _empty_caches(cluster.store())
        prefetch = disk_reads.prefetch_rows

        async def prefetch_and_append(view, row_keys):
            await prefetch(view, row_keys)
            await cluster.add_mail(1)

        monkeypatch.setattr(disk_reads, "prefetch_rows", prefetch_and_append)
        totals = record_reads(monkeypatch)
        listed = cluster.mail.iter_messages("alice", "INBOX", page_size=1_000)
        assert len([each async for each in listed]) == 300
        assert totals["concurrent"] > 300 * 100


async def test_pruning_finds_its_rows_in_the_cache(tmp_path, monkeypatch):
    """The prefetcher stays a bounded distance ahead, and resumes when pruning has caught up."""
    monkeypatch.setattr(manager, "START_DELAY_S", 3_600)
    monkeypatch.setattr(pruning_prefetch, "BATCH_RECORDS", 50)
    monkeypatch.setattr(pruning_prefetch, "BATCHES_AHEAD", 4)
    # After a slow commit, a step would grow beyond this reduced distance.
    monkeypatch.setattr(housekeeper, "PRUNING_SHARE", 0.0)
    monkeypatch.setattr(housekeeper, "STEPS_PER_ROUND_MAX", 1)
    async with run_cold_cluster(tmp_path) as cluster:
        node = cluster.node
        monkeypatch.setattr(node.splitter.prefetcher.wakeup, "set", lambda: None)
        await _add_records(cluster)
        split = ManualSplit(cluster)
        await split.begin()
        await split.commit()
        split.publish()
        await split.find_leader(split.child)
        await split.propose(finish=True)
        _empty_caches(cluster.store())
        keeper = housekeeper.Housekeeper(
            node.replicas, now_s=node.now_s, stamp_ms=node.wall_ms, settle=node.settle
        )
        prefetcher = pruning_prefetch.PruningPrefetcher(
            cluster.store(), node._runtime.replicas, Throttle(node.budget)
        )
        # Records are counted, because a round loads several batches on a busy machine.
        record_counts = []
        load_records = pruning_prefetch._load_records

        def load_and_count(*arguments):
            loaded = load_records(*arguments)
            record_counts[-1] += len(loaded)
            return loaded

        monkeypatch.setattr(pruning_prefetch, "_load_records", load_and_count)
        read_bytes = 0
        while any(ownership.read_split(each.view).phase for each in node.replicas()):
            record_counts.append(0)
            while await prefetcher.run_round():
                pass
            before = count_read_bytes()
            await keeper.run_round()
            read_bytes += count_read_bytes() - before
        assert record_counts[0] == 4 * 50
        assert sum(record_counts) == 301  # The account counts as a record too.
        assert read_bytes < 300 * 100


async def test_pruning_advances_on_a_saturated_shard(tmp_path, monkeypatch):
    """It does not wait for other tasks to end, and its steps grow while commits are slow."""
    monkeypatch.setattr("mailraft.node.server.STEP_MESSAGES", 10)
    async with run_cold_cluster(tmp_path) as cluster:
        node = cluster.node
        await _add_records(cluster)
        split = ManualSplit(cluster)
        await split.begin()
        await split.commit()
        split.publish()
        await split.find_leader(split.child)
        await split.propose(finish=True)
        keeper = housekeeper.Housekeeper(
            node.replicas, now_s=node.now_s, stamp_ms=node.wall_ms, settle=node.settle
        )
        endless_task = command_pb2.Command(read_barrier={})
        monkeypatch.setattr(keeper, "_find_next_command", lambda *_: copy(endless_task))
        commit = keeper._commit
        step_sizes = []

        async def commit_slowly(replica, command):
            result = await commit(replica, command)
            assert result.times.apply_duration_s > 0
            step_sizes.append(command.step_messages)
            times = EntryTimes(written_s=1, applied_s=2, apply_duration_s=0.01)
            return replace(result, times=times)

        monkeypatch.setattr(keeper, "_commit", commit_slowly)
        for _ in range(3):
            await keeper.run_round()
        assert not any(ownership.read_split(each.view).phase for each in node.replicas())
        assert set(step_sizes) == {0, 10, 40, 100}


@pytest.mark.slow
async def test_the_largest_steps_of_a_backup_fit_into_grpc_messages(tmp_path, monkeypatch):
    """A response would still fit if its last body had the largest size."""
    sizer = StepSizer()
    sizer.scale = STEP_SCALE_MAX
    monkeypatch.setattr(sizer, "finish_step", lambda *_: None)
    monkeypatch.setattr("mailraft.node.common.throttle.StepSizer", lambda: sizer)
    body_bytes = 800_000
    async with run_cold_cluster(tmp_path) as cluster:
        await cluster.mail.create_account("alice")
        for _ in range(4):
            await cluster.mail.append("alice", [b"Subject: large\r\n\r\n" + os.urandom(body_bytes)])
        async with open_channel(cluster.address, Insecure()) as channel:
            stub = backup_service_pb2_grpc.BackupServiceStub(channel)
            shard = stub.ReadShard(backup_service_pb2.ReadShardRequest(group=SHARD))
            log = stub.ReadLog(backup_service_pb2.ReadLogRequest(group=SHARD, after_index=1))
            for responses in (shard, log):
                sizes = [each.ByteSize() async for each in responses]
                assert sum(sizes) > 4 * body_bytes
                assert max(sizes) - body_bytes + limits.MESSAGE_MAX_BYTES <= limits.RPC_MAX_BYTES
