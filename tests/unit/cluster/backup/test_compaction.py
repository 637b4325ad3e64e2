"""Tests of the compaction that removes deleted mail from a backup store, and of its safety."""

from __future__ import annotations

import asyncio
import errno
import itertools
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from backed_up_shard import CLUSTER, GROUP
from churned_store import HOUR_MS, KINDS, ChurnedStore
from mailraft.cluster.backup import compaction
from mailraft.cluster.backup.body_usage import BodyUsage
from mailraft.cluster.backup.format import chunks
from mailraft.cluster.backup.format.archive import LogArchive
from mailraft.cluster.backup.format.manifest import list_backups
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError, StoreBusyError
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.replay import load_shard
from mailraft.cluster.backup.schedule import BackupSchedule, ScheduledPrune
from mailraft.cluster.backup.shard_checks import find_unreadable
from mailraft.cluster.backup.stores import key_file
from mailraft.cluster.backup.verify import verify

Operation = Callable[[BackupStore], object]


@pytest.fixture
def site(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ChurnedStore]:
    """Yield a store with three backups. Only the first has message 1, and the last lacks 2 too."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", 1_000_000)
    with closing(ChurnedStore(tmp_path, monkeypatch, getattr(request, "param", "bucket"))) as site:
        site.deliver(20)
        site.back_up()
        for number in (1, 2):
            site.delete([number])
            site.back_up()
        yield site


def build_reset(site: ChurnedStore) -> Callable[[], None]:
    """Return a function that puts the store and the date back to their present states."""
    objects = dict(site.objects)
    now_ms = site.now_ms
    copy = site.path.with_name("copy")
    if site.path.exists():
        shutil.copytree(site.path, copy)

    def reset() -> None:
        site.now_ms = now_ms
        site.objects.clear()
        site.objects.update(objects)
        if copy.exists():
            shutil.rmtree(site.path)
            shutil.copytree(copy, site.path)

    return reset


def suspend_at_each_request(site: ChurnedStore, suspended: Operation, meanwhile: Operation) -> int:
    """Let another process take the lease before each request in turn, and count the requests."""
    reset = build_reset(site)
    for position in itertools.count(1):
        reset()
        requests = []

        def hook(request: str, requests: list = requests, position: int = position) -> None:
            requests.append(request)
            if len(requests) == position:
                site.now_ms += HOUR_MS
                meanwhile(site.connect())

        with suppress(StoreBusyError, NotStoredError):
            suspended(site.connect(hook))
        site.check_backups()
        if len(requests) < position:
            return len(requests)
    raise AssertionError("unreachable code")


@pytest.mark.parametrize("site", KINDS, indirect=True)
def test_all_backups_share_the_compacted_chunk(site: ChurnedStore, tmp_path: Path) -> None:
    """Mail stays exactly as long as any backup has it, and no body is stored twice."""
    assert site.prune(3).compacted_chunks == 0
    planned = site.prune(2, dry_run=True)
    assert 1 in site.search_files()
    assert site.prune(2) == planned
    assert planned.compacted_chunks == 1
    assert site.search_files() == set(range(2, 21))
    assert site.measure_bodies() == site.measure_mail(set(range(2, 21)))
    assert verify(site.store, CLUSTER, scratch_directory=tmp_path).problems == []


def test_a_chunk_is_rewritten_once_in_thirty_days(site: ChurnedStore) -> None:
    """Daily deletions of a few messages do not cause daily uploads."""
    site.deliver(30, 100_000)
    site.back_up()
    site.prune(1)
    compacted = 0
    for _ in range(15):
        site.advance(2)
        site.delete(site.live[:1])
        site.back_up()
        compacted += site.prune(1).compacted_chunks
    assert compacted == 1


def test_a_mass_deletion_is_compacted_at_once(site: ChurnedStore) -> None:
    """The limit on the size does not wait for the cycle."""
    site.prune(1)
    site.delete(site.live[:9])
    site.back_up()
    site.prune(1)
    assert site.search_files() == set(site.live)


@pytest.mark.slow
@pytest.mark.parametrize("site", KINDS, indirect=True)
def test_a_prune_can_be_killed_before_any_write(site: ChurnedStore) -> None:
    """All backups stay complete, and the next prune finishes without leaving a second copy."""
    reset = build_reset(site)
    for writes in itertools.count():
        reset()
        is_finished = site.run_until_killed(lambda store: site.prune(2, store), writes)
        site.check_backups()
        site.back_up()
        site.prune(3)
        site.check_backups()
        assert site.measure_bodies() == site.measure_mail(site.collect_backed_up_mail()), writes
        if is_finished:
            break
    assert writes >= 8


@pytest.mark.slow
@pytest.mark.parametrize("keep", [1, 2])
@pytest.mark.parametrize("can_compact", [True, False])
def test_a_suspended_compaction_damages_no_backup(
    site: ChurnedStore, keep: int, can_compact: bool
) -> None:
    """Another prune removes or compacts the same backups, or only deletes orphans, meanwhile."""

    def prune_meanwhile(store: BackupStore) -> None:
        with pytest.MonkeyPatch.context() as patch:
            if not can_compact:
                patch.setattr("mailraft.cluster.backup.compaction.StoreCompactor._switch", _skip)
            site.prune(keep, store)

    assert suspend_at_each_request(site, lambda store: site.prune(2, store), prune_meanwhile) > 20


def _skip(*_: object) -> None:
    pass


@pytest.mark.slow
def test_a_suspended_backup_keeps_the_chunks_that_it_reuses(site: ChurnedStore) -> None:
    """A compaction replaces the chunks of the parent while the backup is suspended."""
    assert suspend_at_each_request(site, site.back_up, lambda store: site.prune(1, store)) > 10


def test_a_running_restore_follows_the_replacements(site: ChurnedStore, tmp_path: Path) -> None:
    """The manifest was read before two compactions. Their records expire after a week."""
    site.prune(2)
    site.delete(site.live[:9])
    manifest = site.back_up()
    site.prune(2)
    site.advance(1)
    site.prune(1)
    assert not site.store.has(manifest.shards[0].body_chunks[0].name)
    with load_shard(site.store, manifest, GROUP, scratch_directory=tmp_path) as restored:
        assert list(find_unreadable(restored)) == []
    site.advance(8)
    site.prune(1)
    assert list(site.store.list("replaced/")) == []


@pytest.mark.parametrize("kind", ["state", "body_chunks"])
async def test_damage_keeps_the_chunk_and_is_reported(site: ChurnedStore, kind: str) -> None:
    """No body is dropped because a file that may refer to it is unreadable."""
    _, older, _ = list_backups(site.store)
    site.store.delete(list_backups(site.store)[0].name)
    name = getattr(older.shards[0], kind)[0].name
    intact = site.objects[name]
    site.objects[name] = intact[:-1]
    # A prune that has files to delete would stop earlier, at the damage of the newest backup.
    used = {chunk.name for each in list_backups(site.store) for chunk in each.chunks()}
    site.store.delete(*(dict(site.store.list("chunks/")).keys() - used))
    pruning = ScheduledPrune(site.store, CLUSTER)
    await pruning.run(BackupSchedule(keep=2))
    assert "deleted mail may remain" in pruning.problem
    assert name in pruning.problem
    site.objects[name] = intact
    site.check_backups()


def test_a_chunk_without_used_rows_is_dropped(site: ChurnedStore, tmp_path: Path) -> None:
    """A node still sends the body of a message that came and went since the last backup."""
    site.deliver(1)
    site.delete([21])
    manifest = site.back_up()
    assert 21 in site.search_files()
    site.prune(4)
    assert 21 not in site.search_files()
    with load_shard(site.store, manifest, GROUP, scratch_directory=tmp_path) as restored:
        assert list(find_unreadable(restored)) == []


@pytest.mark.parametrize("site", ["directory"], indirect=True)
def test_a_replacement_may_be_a_chunk_that_is_compacted_next(
    site: ChurnedStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two backups have different chunks, and the first one shrinks to the second one."""
    monkeypatch.setattr(compaction, "BATCH_BYTES_MIN", 1)
    first, older, _ = list_backups(site.store)
    site.store.delete(first.name)
    # The other backups get the chunk without message 1, and only `older` refers to message 2.
    original = {each.name: site.store.get(each.name) for each in older.chunks()}
    site.prune(2)
    site.store.delete(*dict(site.store.list("replaced/")))
    for name, data in {**original, older.name: older.encode()}.items():
        site.store.put(name, data)
    usage_order = {older.shards[0].body_chunks[0].name: 0}
    select_due = compaction._select_due

    def select_original_first(*arguments: object) -> list:
        return sorted(select_due(*arguments), key=lambda each: usage_order.get(each.chunk.name, 1))

    monkeypatch.setattr(compaction, "_select_due", select_original_first)
    site.advance(30)
    assert site.prune(2).compacted_chunks == 1
    site.check_backups()


async def test_a_compaction_does_not_hold_up_the_end_of_the_service(
    site: ChurnedStore,
) -> None:
    """The cancelled prune rewrites nothing more, and the next one makes up for that."""
    loop = asyncio.get_running_loop()
    cancelled = threading.Event()

    def cancel() -> None:
        task.cancel()
        cancelled.set()

    def hook(request: str) -> None:
        if request.startswith("delete") and not cancelled.is_set():
            loop.call_soon_threadsafe(cancel)
            cancelled.wait()

    pruning = ScheduledPrune(site.connect(hook), CLUSTER)
    task = asyncio.create_task(pruning.run(BackupSchedule(keep=1)))
    await asyncio.wait([task])
    assert task.cancelled()
    assert 1 in site.search_files()
    site.prune(1)
    assert site.search_files() == set(site.live)


@pytest.mark.parametrize("checks", range(4))
def test_a_stopped_compaction_is_completed(site: ChurnedStore, checks: int) -> None:
    """No chunk misses its turn, wherever the compaction has stopped."""
    answers = itertools.chain([False] * checks, itertools.repeat(True))
    prune(site.store, CLUSTER, 2, should_stop=lambda: next(answers))
    site.check_backups()
    site.prune(2)
    assert site.search_files() == set(range(2, 21))


def test_a_full_disk_postpones_the_compaction(site: ChurnedStore) -> None:
    """The prune still frees space, and the next one rewrites the chunk."""

    def refuse_chunks(request: str) -> None:
        if request.startswith("put chunks/"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    result = site.prune(1, site.connect(refuse_chunks))
    assert len(result.backups) == 2
    assert len(result.compaction_problems) == 1
    site.prune(1)
    assert site.search_files() == set(site.live)


def test_the_last_copy_of_an_omitted_body_stays(site: ChurnedStore) -> None:
    """One side of a split omits a body, which is an unused row in a chunk of the other side."""
    first, _, newest = list_backups(site.store)
    [chunk] = newest.shards[0].body_chunks
    omitting = replace(first.shards[0], body_chunks=(), omitted=((site.indexes[1], 0),))
    usage = BodyUsage(site.store)
    for shard in (*newest.shards, omitting):
        usage.add(newest.id, shard)
    rows = chunks.read_body_rows(site.store, chunk)
    assert usage.select_used(chunk, rows) == [rows[0], *rows[2:]]


@pytest.mark.parametrize("site", ["encrypted bucket"], indirect=True)
def test_a_compaction_does_not_delay_the_retirement_of_a_key(site: ChurnedStore) -> None:
    """The backup after a rotation is full, and no record outlives the backups with the old key."""
    [old_key] = key_file.load_keys(site.key_file).keys
    site.prune(2)
    key_file.add_key(site.key_file)
    site.advance(1)
    site.delete(site.live[:9])
    site.prune(1)
    site.advance(31)
    site.prune(1)
    assert site.back_up().parent == ""
    site.prune(1)
    site.store.retire_key(old_key.id)
    assert site.search_files() == set(site.live)


def test_the_last_segment_loses_its_mail(site: ChurnedStore, tmp_path: Path) -> None:
    """The service has been stopped for good, and timers continue. It could still resume."""
    site.deliver(1)
    site.archive_log()
    archived_index = site.shard.index
    site.prune(1)
    site.advance(31)
    site.prune(1)
    assert 21 in site.search_files()  # Only the log has this message.
    site.delete([21])
    site.back_up()
    site.prune(1)
    assert site.search_files() == set(site.live)
    archive = LogArchive(site.store, CLUSTER)
    archive.open()
    assert archive.positions[GROUP].index == archived_index
    assert verify(site.store, CLUSTER, scratch_directory=tmp_path).problems == []


@pytest.mark.parametrize("site", ["directory"], indirect=True)
def test_the_temporary_files_of_killed_writes_are_removed(site: ChurnedStore) -> None:
    """A recent file stays, because the log is archived without the lock."""
    site.archive_log()
    directories = [next(site.path.glob("chunks/*")), site.path / "clusters" / CLUSTER / "log"]
    paths = [each / f".file.{'0' * 16}" for each in directories]
    for path in paths:
        path.write_bytes(b"mail")
        os.utime(path, (time.time(), time.time()))
    site.prune(3)
    assert all(each.exists() for each in paths)
    site.advance(1)
    site.prune(3)
    assert not any(each.exists() for each in paths)
