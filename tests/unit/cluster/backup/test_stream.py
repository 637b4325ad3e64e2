"""Tests of what the backup service archives and reports for two shards, in virtual time."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from mailraft.cluster.backup import repair, schedule, stream
from mailraft.cluster.backup.format import archive
from mailraft.cluster.backup.format.forced_marks import find_abandoned
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardBackup, list_backups
from mailraft.cluster.backup.format.outage_mark import ends_with_outage
from mailraft.cluster.backup.format.store import StoreBusyError, StoreUnavailableError
from mailraft.cluster.backup.node_client import LogRead
from mailraft.cluster.backup.schedule import BackupSchedule
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.forcing import FORCED_VERSION
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors
from memory_bucket import MemoryBucket
from virtual_time import in_virtual_time, pass_virtual_time

CLUSTER = "cluster-a"
START_S = 1_000
AWAITS_BACKUP = "the shard's log cannot be archived until a base backup succeeds"


class ScriptedCluster:
    """Two shards with empty entries. `faults` has an error or the wrong fields of each read."""

    groups = (1, 2)
    map = cluster_pb2.ClusterMap(cluster_id=CLUSTER)

    def __init__(self):
        self.store = BucketStore(MemoryBucket({}))
        self.store.is_remote = False
        self.indexes = {1: 10, 2: 10}
        self.versions = {1: 1, 2: 1}
        self.faults = {}
        self.backup_error = None
        self.attempts_s = []
        self.reasons = []
        self.progress = []
        self.statuses = []
        self.refreshes = 0

    async def refresh_map(self):
        self.refreshes += 1

    async def renew_store_token(self, _request):
        return {}

    async def record_status(self, status):
        self.statuses.append(status)

    async def read_log(self, group, after_index, bytes_per_s, *, bytes_max, **_):
        assert bytes_per_s == 77
        fault = self.faults.get(group, {})
        if isinstance(fault, Exception):
            raise fault
        last = self.indexes[group]
        entries = [raft_pb2.LogEntry(index=each + 1) for each in range(after_index, last)]
        now_ms = time.time_ns() // 1_000_000
        read = LogRead(last, now_ms, False, self.versions[group], entries[:bytes_max])
        return replace(read, **fault)

    async def take_backup(self):
        self.attempts_s.append(time.monotonic())
        if self.backup_error is not None:
            raise self.backup_error
        self.faults.clear()
        now_ms = time.time_ns() // 1_000_000
        shards = tuple(
            ShardBackup(*each, 1, "", 0, 0, 0, 0, (), ()) for each in self.indexes.items()
        )
        saved = {"shards": [{"id": k, "configurationVersion": v} for k, v in self.versions.items()]}
        manifest = BackupManifest(
            f"b-{now_ms}", CLUSTER, "1.0.0", now_ms, 0, "", 0, saved, {}, shards
        )
        self.store.put(manifest.name, manifest.encode())
        return manifest

    def create_service(self, **options):
        return stream.LogArchiver(
            self,
            self.store,
            self.take_backup,
            self.progress.append,
            lambda _, reason: self.reasons.append(reason),
            bytes_per_s=77,
            **options,
        )

    @asynccontextmanager
    async def serve(self, **options):
        """Run the service. The block begins between two polls, so that no timers coincide."""
        service = self.create_service(**options)
        task = asyncio.create_task(service.run())
        await pass_virtual_time(0.5)
        yield service
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    def list_segments(self):
        """Return the range of the entries of shard 1 in each segment, with its time in seconds."""
        names = archive.list_segment_names(self.store, CLUSTER)
        shards = [archive.read_segment(self.store, name).shards[0] for name in names]
        return [
            (each.last_index - len(each.entries), each.last_index, each.time_ms // 1000 - START_S)
            for each in shards
        ]


@pytest.fixture
def cluster(monkeypatch):
    """Return a cluster whose date follows the virtual time, which does not wait for threads."""

    async def call_at_once(function, *arguments):
        return function(*arguments)

    for module in (repair, schedule):
        monkeypatch.setattr(module, "call_in_thread", call_at_once)
    monkeypatch.setattr(time, "time_ns", lambda: round((START_S + time.monotonic()) * 1e9))
    return ScriptedCluster()


def list_lags_ms(status):
    """Return the lag of each shard in a report to the nodes."""
    return [each.lag_ms for each in status.shards]


@in_virtual_time
async def test_buffered_entries_count_as_lag_until_they_are_stored(cluster):
    """They are stored at the end of each interval and when the service stops."""
    async with cluster.serve():
        cluster.indexes[1] = 13
        await pass_virtual_time(5)
        assert list(map(list_lags_ms, cluster.statuses)) == [[5_000, 1_000]]
        assert (cluster.list_segments(), cluster.progress) == ([(10, 10, 0)], [])
        await pass_virtual_time(5)
        [(_, size_bytes)] = list(cluster.store.list(f"clusters/{CLUSTER}/log/"))[1:]
        assert cluster.progress == [stream.ArchiveProgress(3, size_bytes, 0.0, {})]
        cluster.indexes[1] = 14
        await pass_virtual_time(2)
        assert len(cluster.progress) == 1
    assert cluster.list_segments() == [(10, 10, 0), (10, 13, 10), (13, 14, 12)]
    assert list_lags_ms(cluster.statuses[-1]) == [500, 500]
    head_copy = archive.read_head_file(cluster.store, archive.format_head_copy_name(CLUSTER))
    assert head_copy[1].index == 14
    cluster.store.put(f"clusters/{CLUSTER}/conflict", b"")
    await pass_virtual_time(100)
    restarted = cluster.create_service(schedule=BackupSchedule(keep=1))
    await restarted.begin()
    assert list_lags_ms(restarted.build_status()) == [100_500, 100_500]
    await restarted.step()
    assert "two clusters" in restarted.build_status().prune_problem
    assert (cluster.reasons, cluster.refreshes) == ([stream.BEGIN], 0)


@in_virtual_time
async def test_a_backlog_is_read_without_a_pause_and_keeps_its_old_time(cluster, monkeypatch):
    """A segment with the time of its read would claim the entries that follow it."""
    monkeypatch.setattr(stream, "SEGMENT_BYTES", 4)
    async with cluster.serve():
        cluster.indexes[1] = 20
        await pass_virtual_time(2)
        assert cluster.list_segments()[1:] == [(10, 14, 0), (14, 18, 0), (18, 20, 2)]
        await pass_virtual_time(4)
        assert [each.behind_s for each in cluster.progress] == [2, 2, 0]


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        (errors.UnavailableError("no leader"), "no leader"),
        ({"configuration_version": 1}, "abandoned in a forced recovery"),
        ({"applied_index": 9, "entries": []}, None),
    ],
)
@in_virtual_time
async def test_a_shard_without_a_current_replica_falls_behind_alone(cluster, fault, problem):
    """It needs no backup, and its problem is forgotten after the next successful read."""
    cluster.versions[1] = FORCED_VERSION
    async with cluster.serve() as service:
        cluster.faults[1] = fault
        cluster.indexes[1] = 11
        await pass_virtual_time(10)
        [progress] = cluster.progress
        assert (progress.entries, progress.behind_s) == (0, 10)
        assert [problem in each for each in progress.failed.values()] == [True] * bool(problem)
        assert bool(cluster.refreshes) == bool(problem)
        assert list_lags_ms(service.build_status()) == [10_500, 500]
        cluster.faults.clear()
        await pass_virtual_time(10)
        assert (cluster.progress[-1].entries, cluster.progress[-1].failed) == (1, {})
    assert cluster.reasons == [stream.BEGIN]


@pytest.mark.parametrize(
    ("fault", "reason", "problem"),
    [
        ({"gap": True, "entries": []}, stream.GAP, stream.GAP),
        ({"gap": True, "entries": [], "applied_index": 0}, stream.GAP, AWAITS_BACKUP),
        (errors.DataLossError("unreadable"), stream.UNREADABLE, "unreadable"),
        ({}, stream.FORCED, AWAITS_BACKUP),
        ({"gap": True, "entries": []}, stream.FORCED, AWAITS_BACKUP),
    ],
)
@in_virtual_time
async def test_a_broken_log_is_reported_until_a_backup_succeeds(cluster, fault, reason, problem):
    """The archive keeps the time up to which it was complete, and continues after the backup."""
    service = cluster.create_service(segment_s=0)
    await service.begin()
    await pass_virtual_time(1)
    await service.step()
    await pass_virtual_time(1)
    cluster.indexes[1] = 20
    cluster.faults[1] = fault
    if reason == stream.FORCED:
        cluster.versions[1] = FORCED_VERSION
    cluster.backup_error = errors.UnavailableError("no quorum")
    await service.step()
    service.flush()
    status = service.build_status()
    assert [each.has_open_gap for each in status.shards] == [True, False]
    assert (status.backup_problem, cluster.progress[-1].failed) == ("no quorum", {1: problem})
    abandoned = find_abandoned(cluster.store, list_backups(cluster.store)[0])
    assert abandoned == ({1} if reason == stream.FORCED else set())
    cluster.backup_error = None
    await service.step()
    status = service.build_status()
    assert (status.backup_problem, status.shards[0].has_open_gap) == ("", False)
    cluster.indexes[1] = 21
    await service.step()
    assert (cluster.reasons, cluster.progress[-1].failed) == ([stream.BEGIN, reason], {})
    segments = cluster.list_segments()
    assert segments[-2:] == [(20, 20, 2), (20, 21, 2)]
    if problem == stream.GAP or reason == stream.FORCED:
        assert (10, 10, 1) in segments


@pytest.mark.parametrize(
    ("error", "retry_s"), [(StoreBusyError("locked"), 2), (errors.UnavailableError("down"), 300)]
)
@in_virtual_time
async def test_a_scheduled_backup_is_repeated_and_followed_by_a_prune(cluster, error, retry_s):
    """A restart takes no additional backup, and that of another process ends the alarm."""
    await cluster.take_backup()
    service = cluster.create_service(schedule=BackupSchedule(every_s=1_000, keep=1))
    await service.begin()
    steps = [(999, None), (1, error), (retry_s - 1, None), (1, None), (999, None), (1, error)]
    for delay_s, failure in steps:
        cluster.backup_error = failure
        await pass_virtual_time(delay_s)
        await service.step()
    assert cluster.attempts_s == [0, 1_000, 1_000 + retry_s, 2_000 + retry_s]
    assert (cluster.reasons, len(list_backups(cluster.store))) == ([stream.SCHEDULED], 1)
    cluster.backup_error = None
    await cluster.take_backup()
    for problem in (str(error), ""):
        await service.step()
        assert service.build_status().backup_problem == problem
        await pass_virtual_time(retry_s)
    assert cluster.reasons == [stream.SCHEDULED]


@in_virtual_time
async def test_the_service_ends_if_it_has_nothing_to_continue_or_no_store(cluster, monkeypatch):
    """It reports its status first, and does not wait for the store once more."""
    cluster.backup_error = errors.UnavailableError("no quorum")
    with pytest.raises(errors.UnavailableError):
        await asyncio.wait_for(cluster.create_service().run(), 60)
    [status] = cluster.statuses
    assert (status.backup_problem, status.shards[1].has_open_gap) == ("no quorum", True)
    await pass_virtual_time(1)
    cluster.backup_error = None
    task = asyncio.create_task(cluster.create_service().run())
    await pass_virtual_time(0.5)
    names = []

    def fail(name, _data):
        names.append(name)
        raise StoreUnavailableError("down")

    monkeypatch.setattr(cluster.store, "put", fail)
    with pytest.raises(StoreUnavailableError):
        await asyncio.wait_for(task, 60)
    assert len(names) == 1


@pytest.mark.parametrize(
    ("lost", "fault", "is_rewritten"),
    [
        (1, {}, True),
        (3, {}, True),
        (1, {"configuration_version": FORCED_VERSION}, False),
        (1, {"gap": True}, False),
        (1, {"entries": []}, False),
        (1, errors.UnavailableError("no leader"), False),
    ],
)
@in_virtual_time
async def test_only_the_same_history_refills_a_lost_segment(cluster, lost, fault, is_rewritten):
    """The new segment claims no later time than its predecessor."""
    service = cluster.create_service(segment_s=0)
    await service.begin()
    for index in (12, 14, 16):
        await pass_virtual_time(1)
        cluster.indexes[1] = index
        await service.step()
    await pass_virtual_time(1)
    service.segment_s = 60
    cluster.indexes[1] = 17
    await service.step()
    after, last, time_s = cluster.list_segments()[lost]
    name = archive.list_segment_names(cluster.store, CLUSTER)[lost]
    cluster.store.put(name, b"damaged")
    cluster.faults[1] = fault
    for _ in range(5):
        await service.verify_step()
    status = service.build_status()
    if is_rewritten:
        assert cluster.list_segments()[lost] == (after, last, time_s - 1)
        assert not status.damaged_files
        service.flush()
        assert (16, 17, 4) in cluster.list_segments()
    else:
        assert (status.damaged_name, status.damaged_files) == (name, 1)
        found = [(each.gaps, each.is_damaged, each.has_open_gap) for each in status.shards]
        assert found == [(1, True, True), (0, False, False)]
        await service.step()
        assert not service.build_status().shards[0].has_open_gap


@in_virtual_time
async def test_the_running_service_finds_later_damage(cluster, monkeypatch):
    """Its passes repeat with pauses, and a blocked prune is retried until it succeeds."""
    await pass_virtual_time(1_000)
    first = await cluster.take_backup()
    await pass_virtual_time(2)
    await cluster.take_backup()
    cluster.store.put(first.name, b"damaged")
    reads = []
    get = cluster.store.get
    monkeypatch.setattr(cluster.store, "get", lambda name: reads.append(name) or get(name))
    async with cluster.serve(schedule=BackupSchedule(keep=1)) as service:
        await pass_virtual_time(5)
        assert first.id in service.build_status().prune_problem
        cluster.store.delete(first.name)
        await pass_virtual_time(schedule.PRUNE_RETRY_S - 10)
        assert service.build_status().prune_problem
        await pass_virtual_time(10)
        assert not service.build_status().prune_problem
        cluster.indexes[1] = 12
        await pass_virtual_time(30)
        segments = cluster.list_segments()
        name = archive.list_segment_names(cluster.store, CLUSTER)[-1]
        reads.clear()
        await pass_virtual_time(100)
        assert 0 < reads.count(name) <= 100 / repair.PAUSE_S_MIN
        cluster.store.put(name, b"damaged")
        await pass_virtual_time(30)
        assert cluster.list_segments()[len(segments) - 1][:2] == (10, 12)
    assert cluster.reasons == []


def silence(cluster, *groups):
    """Let the replicas of some shards stop responding."""
    cluster.faults |= dict.fromkeys(groups, errors.UnavailableError("no replica responds"))


@in_virtual_time
async def test_an_outage_of_all_shards_marks_the_archive_as_complete(cluster):
    """The buffered entries are stored first, and any later response removes the mark."""
    async with cluster.serve():
        cluster.indexes[1] = 13
        silence(cluster, 2)
        await pass_virtual_time(2)
        assert not ends_with_outage(cluster.store, CLUSTER)
        silence(cluster, 1)
        await pass_virtual_time(2)
        assert ends_with_outage(cluster.store, CLUSTER)
        assert cluster.list_segments()[-1][:2] == (10, 13)
        del cluster.faults[2]
        await pass_virtual_time(2)
        assert not cluster.store.has(f"clusters/{CLUSTER}/outage")
        silence(cluster, 2)
        await pass_virtual_time(30)
    async with cluster.serve():
        await pass_virtual_time(2)
        assert ends_with_outage(cluster.store, CLUSTER)
        cluster.faults.clear()
        await pass_virtual_time(2)
        assert not cluster.store.has(f"clusters/{CLUSTER}/outage")


@pytest.mark.parametrize(
    "fault",
    [{"entries": []}, errors.PermissionDeniedError("the certificate is revoked")],
    ids=["backlog", "refusal"],
)
@in_virtual_time
async def test_an_outage_leaves_no_mark_if_a_shard_was_not_read_to_its_end(cluster, fault):
    """Clients may have mail of that shard which the archive lacks."""
    service = cluster.create_service()
    await service.begin()
    await service.step()
    cluster.indexes[1] = 13
    cluster.faults[1] = fault
    await service.step()
    silence(cluster, 1, 2)
    await service.step()
    assert not ends_with_outage(cluster.store, CLUSTER)


@in_virtual_time
async def test_the_mark_of_an_outage_ends_when_an_earlier_release_continues(cluster):
    """That release does not delete the mark, but writes another head file."""
    service = cluster.create_service()
    await service.begin()
    await service.step()
    silence(cluster, 1, 2)
    await service.step()
    assert ends_with_outage(cluster.store, CLUSTER)
    continued = archive.LogArchive(cluster.store, CLUSTER)
    continued.open()
    continued.add({}, {1: archive.ArchivePosition(10, (START_S + 60) * 1000)})
    assert not ends_with_outage(cluster.store, CLUSTER)


async def test_an_outage_is_marked_once_in_a_bucket_with_the_current_head(cluster):
    """The head file of an idle cluster is out of date there, and a bucket keeps every version."""
    cluster.store.is_remote = True
    service = cluster.create_service()
    await service.begin()
    cluster.faults[1] = {"time_ms": time.time_ns() // 1_000_000 + 1_000}
    await service.step()
    silence(cluster, 1, 2)
    await service.step()
    assert ends_with_outage(cluster.store, CLUSTER)
    cluster.store.delete(f"clusters/{CLUSTER}/outage")
    await service.step()
    assert not ends_with_outage(cluster.store, CLUSTER)
