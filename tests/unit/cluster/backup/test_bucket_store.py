"""Tests of the lease and the reservations of a bucket, with a mutant for each safety rule."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, GROUP, BackedUpShard, ShardNodes, take_backup
from mailraft.cluster.backup.concurrency import call_store
from mailraft.cluster.backup.create import create
from mailraft.cluster.backup.format.archive import LogArchive, parse_segment_time_ms
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import (
    DirectoryStore,
    NotStoredError,
    StoreBusyError,
    StoreUnavailableError,
)
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.archived_log import LogAfterBackup
from mailraft.cluster.backup.stores import bucket, key_file, lease
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.stores.encrypted import EncryptedStore
from mailraft.cluster.backup.stream import BackupSchedule, LogArchiver
from mailraft.objects.s3 import BucketUnavailableError
from memory_bucket import MemoryBucket

Objects = dict[str, bytes]
Operation = Callable[[BucketStore], object]


@pytest.fixture
def shard(tmp_path: Path) -> Iterator[BackedUpShard]:
    """Yield a shard with one message."""
    shard = BackedUpShard(tmp_path / "engine")
    shard.create("alice")
    deliver(shard)
    yield shard
    shard.close()


def deliver(shard: BackedUpShard) -> None:
    """Deliver a unique message."""
    shard.deliver("alice", b"Subject: %d\r\n\r\n" % shard.index)


def connect(objects: Objects, hook: Callable[[str], None] = lambda _: None) -> BucketStore:
    """Open the store as another process would."""
    return BucketStore(MemoryBucket(objects, hook))


def list_missing_chunks(objects: Objects) -> list[str]:
    """Return the chunks that a complete backup refers to and the bucket lacks."""
    manifests = list_backups(connect(objects))
    assert manifests
    return [each.name for one in manifests for each in one.chunks() if each.name not in objects]


def suspend_at_each_request(
    shard: BackedUpShard, suspended: Operation, meanwhile: Operation
) -> Iterator[tuple[str, bool, list[str]]]:
    """Suspend an operation before each of its requests in turn, and run another in the meantime.

    Yields the request, whether the suspended operation succeeded, and the missing chunks.
    """
    initial: Objects = {}
    for _ in range(2):
        take_backup(shard, connect(initial))
        deliver(shard)
    # A failed backup has left chunks with the same contents as those of the next one.
    del initial[take_backup(shard, connect(initial)).name]
    for position in itertools.count(1):
        objects, requests = dict(initial), list[str]()

        def hook(request: str, state: tuple = (objects, requests, position)) -> None:
            state[1].append(request)
            if len(state[1]) == state[2]:
                meanwhile(connect(state[0]))

        succeeded = False
        with suppress(StoreBusyError, NotStoredError):
            suspended(connect(objects, hook))
            succeeded = True
        if len(requests) < position:
            return
        yield requests[position - 1], succeeded, list_missing_chunks(objects)


def run_race(name: str, shard: BackedUpShard, monkeypatch: pytest.MonkeyPatch) -> list[tuple]:
    """Run a race in which every lease has expired by the time that another process wants it."""
    monkeypatch.setattr(lease, "LEASE_S", -1)
    # A deletion may take effect only after the backup has verified the chunks of its parent.
    monkeypatch.setattr("mailraft.cluster.backup.create.find_damage", lambda *_: "")
    if name == "abandoned backup":
        monkeypatch.setattr(bucket, "ABANDONED_AFTER_S", -1)

    def back_up(store: BucketStore) -> None:
        take_backup(shard, store)

    def replace_all_backups(store: BucketStore) -> None:
        deliver(shard)
        take_backup(shard, store, full=True)
        prune(store, CLUSTER, 1)

    if name == "suspended prune":
        return list(suspend_at_each_request(shard, lambda store: prune(store, CLUSTER, 1), back_up))
    return list(suspend_at_each_request(shard, back_up, replace_all_backups))


@pytest.mark.slow
@pytest.mark.parametrize("race", ["suspended backup", "abandoned backup", "suspended prune"])
def test_no_suspension_breaks_a_backup(
    race: str, shard: BackedUpShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every complete backup has all its chunks, wherever a process is suspended."""
    outcomes = run_race(race, shard, monkeypatch)
    assert len(outcomes) > 10
    assert [each for each in outcomes if each[2]] == []
    while_uploading = {done for request, done, _ in outcomes if request.startswith("put chunks/")}
    expected = {"suspended backup": {True}, "abandoned backup": {False}, "suspended prune": set()}
    assert while_uploading == expected[race]


def publish_unconditionally(self: BucketStore, name: str, data: bytes) -> None:
    """Replace `BucketStore.put` with a write that ignores the placeholder."""
    self._bucket.put(name, data)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("race", "attribute", "mutant"),
    [
        ("suspended backup", "collect_reservations", lambda *_, **__: ()),
        ("suspended backup", "confirm_lock", lambda _: None),
        ("abandoned backup", "put", publish_unconditionally),
        ("suspended prune", "confirm_lock", lambda _: None),
        ("suspended prune", "is_content_addressed", True),
    ],
)
def test_each_safety_rule_is_needed(
    race: str, attribute: str, mutant: object, shard: BackedUpShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The races above lose chunks if any one rule of stores/bucket.py is removed."""
    monkeypatch.setattr(BucketStore, attribute, mutant)
    assert any(missing for _, _, missing in run_race(race, shard, monkeypatch))


def test_the_lease_is_exclusive() -> None:
    """A second process is refused with the name of the holder, until the lease is released."""
    objects: Objects = {}
    with connect(objects).lock(), pytest.raises(StoreBusyError, match=r"process \d+ on "):
        prune(connect(objects), CLUSTER, 1)
    with connect(objects).lock():
        assert list(connect(objects).list("")) == []


def test_dry_runs_only_read(shard: BackedUpShard, tmp_path: Path) -> None:
    """They need no permission to write, and still report that another process has the lock."""
    objects: Objects = {}
    requests: list[str] = []
    path = tmp_path / "keys"
    key_file.create_key_file(path)
    unused = key_file.add_key(path).keys[0].id
    store = EncryptedStore(connect(objects, requests.append), path)
    for _ in range(2):
        take_backup(shard, store)
    requests.clear()
    assert len(prune(store, CLUSTER, 1, dry_run=True).backups) == 1
    store.retire_key(unused, dry_run=True)
    assert {each.split()[0] for each in requests} == {"get", "list"}
    with connect(objects).lock(), pytest.raises(StoreBusyError):
        prune(store, CLUSTER, 1, dry_run=True)
    prune(DirectoryStore(tmp_path / "store", create=True), CLUSTER, 1, dry_run=True)
    assert list((tmp_path / "store").iterdir()) == []


async def test_the_stream_retries_a_prune_that_finds_the_store_locked(
    shard: BackedUpShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log is archived in the meantime."""
    monkeypatch.setattr("mailraft.cluster.backup.schedule.PRUNE_RETRY_S", 0)
    monkeypatch.setattr("mailraft.cluster.backup.schedule.PRUNE_RETRY_FACTOR", 0)
    objects: Objects = {}
    nodes, store = ShardNodes(shard), connect(objects)
    await create(nodes, store)
    with ExitStack() as other_process:
        archiver = LogArchiver(
            nodes,
            store,
            lambda: create(nodes, store),
            on_backup=lambda *_: other_process.enter_context(connect(objects).lock()),
            schedule=BackupSchedule(every_s=1e-9, keep=1),
            segment_s=0,
        )
        await archiver.begin()
        await asyncio.sleep(0.002)  # The times of backups have a resolution of one millisecond.
        await archiver.step()
        archiver.schedule = BackupSchedule(keep=1)
        deliver(shard)
        await archiver.step()
        _, newest = list_backups(store)
        assert [each.index for each in LogAfterBackup(store, newest, GROUP)] == [shard.index]
    await archiver.step()
    assert list_backups(store) == [newest]


def test_a_renewal_with_an_unknown_outcome_keeps_the_lease() -> None:
    """A renewal that took effect after its timeout is not mistaken for a takeover."""
    store = connect({})
    with store.lock():
        etag = store._lease._etag
        store.confirm_lock()
        store._lease._etag = etag
        store.confirm_lock()
        assert store._lease._etag != etag


@pytest.mark.parametrize("header", ["If-None-Match", "If-Match"])
def test_a_server_that_ignores_conditions_is_refused(header: str, shard: BackedUpShard) -> None:
    """No backup is written to a server that ignores either kind of conditional write."""

    class CarelessBucket(MemoryBucket):
        def matches(self, name: str, etag: str | None) -> bool:
            return (etag is None) == (header == "If-None-Match") or super().matches(name, etag)

    objects: Objects = {}
    for _ in range(2):
        with pytest.raises(lease.UnsafeBucketError, match=f"ignores the {header} header"):
            take_backup(shard, BucketStore(CarelessBucket(objects)))
    assert list(objects) == [lease.LEASE_NAME]


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_chunks_of_a_failed_backup_are_pruned(
    is_killed: bool, shard: BackedUpShard, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failed backup cancels its reservation, and that of a killed one is cancelled later."""
    monkeypatch.setattr(lease, "LEASE_S", -1)
    objects: Objects = {}
    take_backup(shard, connect(objects))
    before, uploads = set(objects), list[str]()

    def fail(request: str) -> None:
        is_upload = request.startswith("put chunks/")
        uploads.extend([request] * is_upload)
        if len(uploads) > 1 and (is_upload or is_killed):
            raise BucketUnavailableError("no response")

    with pytest.raises(StoreUnavailableError):
        take_backup(shard, connect(objects, fail), full=True)
    assert len(list_backups(connect(objects))) == 1
    assert prune(connect(objects), CLUSTER, 1).chunks == (0 if is_killed else 1)
    monkeypatch.setattr(bucket, "ABANDONED_AFTER_S", -1)
    prune(connect(objects), CLUSTER, 1)
    assert set(objects) == before


def test_an_unchanged_shard_uploads_no_chunk(shard: BackedUpShard) -> None:
    """A backup reads each chunk that it reuses once, and writes none of them."""
    requests: list[str] = []
    store = connect({}, requests.append)
    take_backup(shard, store)
    requests.clear()
    manifest = take_backup(shard, store)
    assert manifest.new_bytes == 0
    expected = sorted(f"get {each.name}" for each in manifest.chunks())
    assert sorted(each for each in requests if "chunks" in each) == expected


async def test_the_stream_makes_no_request_on_the_event_loop_or_per_poll(
    shard: BackedUpShard,
) -> None:
    """Requests run in threads, and a poll that writes nothing makes none."""
    threads: list[threading.Thread] = []
    nodes, store = (
        ShardNodes(shard),
        connect({}, lambda _: threads.append(threading.current_thread())),
    )
    schedule = BackupSchedule(every_s=3600, keep=1)
    archiver = LogArchiver(
        nodes, store, lambda: create(nodes, store), schedule=schedule, segment_s=3600
    )
    await archiver.begin()
    await archiver.step()
    count = len(threads)
    await archiver.step()
    assert len(threads) == count
    assert threading.current_thread() not in threads


async def test_a_crash_after_a_scheduled_backup_leaves_no_gap(shard: BackedUpShard) -> None:
    """The head file never claims entries that were only buffered."""
    nodes, store = ShardNodes(shard), connect({})
    schedule = BackupSchedule(every_s=1e-9)
    archiver = LogArchiver(
        nodes, store, lambda: create(nodes, store), schedule=schedule, segment_s=3600
    )
    await archiver.begin()
    deliver(shard)
    await archiver.step()
    first, _ = list_backups(store)
    assert [each.index for each in LogAfterBackup(store, first, GROUP)] == [shard.index]


async def test_a_cancelled_call_waits_for_its_thread() -> None:
    """The cleanup after Ctrl-C does not run while a write is still in progress."""
    started, release = threading.Event(), threading.Event()
    call = asyncio.create_task(call_store(connect({}), lambda: (started.set(), release.wait(30))))
    await asyncio.to_thread(started.wait, 30)
    call.cancel()
    assert not (await asyncio.wait([call], timeout=0.05))[0]
    release.set()
    with pytest.raises(asyncio.CancelledError):
        await call


@pytest.mark.parametrize("clock_error_ms", [0, 10**9, -(10**9)])
def test_a_restore_skips_only_segments_before_its_backup(
    clock_error_ms: int, shard: BackedUpShard
) -> None:
    """Old segments are not downloaded, and a wrong clock never skips an entry."""
    requests: list[str] = []
    store = connect({}, requests.append)
    archive = LogArchive(store, CLUSTER)
    for number in range(20):
        deliver(shard)
        shard.archive(archive, shard.index - 1, shard.index, number)
        if number == 14:
            began_ms = parse_segment_time_ms(archive._last_name) + 1 + clock_error_ms
            base = replace(shard.backup(store, "b-1"), began_ms=began_ms)
    requests.clear()
    indexes = [each.index for each in LogAfterBackup(store, base, GROUP)]
    assert indexes == list(range(shard.index - 4, shard.index + 1))
    assert clock_error_ms or len({each for each in requests if "/log/" in each}) == 6
