"""Tests that lost files are noticed, and affect only the restores that need them."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import pairwise

import pytest
from typer.testing import CliRunner

from backed_up_shard import CLUSTER, GROUP, START_MS, BackedUpShard
from damage_sweep import DamageCase, open_directory, run_sweep
from mailraft.cluster.backup.coverage import (
    CoverageGap,
    ShardCoverage,
    StoreCoverage,
    compute_coverage,
)
from mailraft.cluster.backup.format import chunks
from mailraft.cluster.backup.format.archive import LogArchive, list_segment_names
from mailraft.cluster.backup.format.catalog import CatalogEntry, record_backups, record_prune
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.history import HistoryPosition
from mailraft.cluster.backup.format.manifest import format_head_name
from mailraft.cluster.backup.format.store import DirectoryStore, NotStoredError
from mailraft.cluster.backup.inventory import StoreInventory
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.restoring.account import read_account
from mailraft.cluster.backup.restoring.replay import load_shard, reconstruct_shard
from mailraft.cluster.backup.verify import verify
from mailraft.cluster.cli import app
from mailraft.cluster.errors import ClusterError
from mailraft.internal.v1 import command_pb2

HOUR_MS = 3_600_000
YEAR_MS = 365 * 86_400_000


class ArchivedShard(BackedUpShard):
    """A shard with a store, whose times are milliseconds since START_MS."""

    def __init__(self, directory):
        super().__init__(directory / "shard")
        self.store = DirectoryStore(directory / "store", create=True)
        self.log = LogArchive(self.store, CLUSTER)
        self.create("alice")
        self.first = self.back_up(1)

    def back_up(self, at_ms):
        manifest = self.backup(self.store, f"b-{at_ms:03}", begun_ms=at_ms)
        record_backups(self.store, CLUSTER, [manifest])
        return manifest

    def add_segments(self, *times_ms):
        """Deliver a message at each time, archive each 5 ms later, and return all segments."""
        for at_ms in times_ms:
            self.deliver("alice", b"%d" % at_ms, at_ms)
            self.archive(self.log, self.index - 1, self.index, at_ms + 5)
        return list_segment_names(self.store, CLUSTER)

    def count_restored(self, at_ms=None, **options):
        at_ms = at_ms and START_MS + at_ms
        with reconstruct_shard(self.store, CLUSTER, GROUP, at_ms, **options) as restored:
            account = read_account(restored, "alice")
            return len([account.read_raw(each) for each in account.messages])

    def list_ranges(self):
        """Return the restorable ranges, and assert that the gaps lie exactly between them."""
        coverage = compute_coverage(StoreInventory(self.store, CLUSTER))
        closed = [(e.from_ms, e.until_ms) for _, e in coverage.merge_gaps() if e.until_ms]
        assert closed == [(a.until_ms, b.from_ms) for a, b in pairwise(coverage.ranges)]
        return [(each.from_ms - START_MS, each.until_ms - START_MS) for each in coverage.ranges]


@pytest.fixture
def shard(tmp_path):
    """Yield a shard whose store has one backup of an empty account."""
    with closing(ArchivedShard(tmp_path)) as created:
        yield created


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize(("lost", "until_ms"), [(0, 1), (1, 15), (2, 25)])
def test_a_missing_segment_is_a_gap_until_the_next_backup(shard, lost, until_ms, has_links):
    """This holds in every position, and also for the segment names of earlier releases."""
    for name in shard.add_segments(10, 20, 30):
        if not has_links:
            shard.store.put(name.rsplit("-", 3)[0], shard.store.get(name))
            shard.store.delete(name)
    shard.store.delete(shard.add_segments()[lost])
    for options in ({}, {"backup": shard.first.id}):
        with pytest.raises(DamagedBackupError, match=r"gap.*missing"):
            shard.count_restored(**options)
    result = verify(shard.store, CLUSTER)
    [problem] = result.problems
    assert "to the latest state" in problem
    assert not result.warnings
    shard.back_up(40)
    assert shard.count_restored() == 3
    assert shard.list_ranges() == [(0, until_ms), (30, 40)]


def test_a_log_that_is_lost_with_its_head_file_is_missed(shard):
    """The copy of the head file shows that the base backup is not the latest state."""
    shard.store.delete(format_head_name(CLUSTER), *shard.add_segments(10, 20))
    with pytest.raises(DamagedBackupError, match="segments are missing"):
        shard.count_restored()


def test_a_missing_backup_of_a_later_history_is_missed(shard):
    """The abandoned history passes only for the state before the recovery."""
    shard.add_segments(10)
    shard.force()
    shard.store.delete(shard.back_up(20).name)
    with pytest.raises(DamagedBackupError, match="b-020 is missing"):
        shard.count_restored()
    assert shard.count_restored(before_history=1) == 1


def test_a_lost_end_of_a_history_is_not_replaced_by_the_next_one(shard):
    """The state after the recovery may lack mail that existed at the requested time."""
    shard.add_segments(10)
    shard.deliver("alice", b"20", 20)
    shard.archive(shard.log, shard.index - 1, shard.index, 25)
    shard.store.put(shard.log.last_name, b"damaged")
    shard.force()
    shard.back_up(40)
    with pytest.raises(ClusterError, match="is damaged"):
        shard.count_restored(30)
    assert shard.count_restored(40) == 2


def test_a_missing_newest_manifest_is_missed_even_after_a_prune(shard):
    """An older state never passes for the latest one, but the log can replace the backup."""
    shard.deliver("alice", b"10", 10)
    shard.store.delete(shard.back_up(20).name)
    record_prune(shard.store, CLUSTER, [shard.first], [])
    with pytest.raises(DamagedBackupError, match="b-020 is missing"):
        shard.count_restored()
    shard.archive(shard.log, shard.index - 1, shard.index, 15)
    assert shard.count_restored() == 1


def test_a_backup_with_a_new_shard_is_ahead():
    """A split adds a shard, whose mail the earlier backup lacks in that form."""
    position = HistoryPosition(0, 5)
    earlier = CatalogEntry(10, {1: position})
    later = CatalogEntry(20, {1: position, 2: position})
    assert later.is_ahead_of(earlier)
    assert not earlier.is_ahead_of(later)


@pytest.mark.parametrize("kind", ["state", "body_chunks"])
def test_an_older_backup_and_the_log_replace_a_damaged_one(shard, kind):
    """The list agrees that no time is lost."""
    shard.add_segments(10)
    lost = getattr(shard.back_up(20).shards[0], kind)[0].name
    shard.store.delete(lost)
    with reconstruct_shard(shard.store, CLUSTER, GROUP, None) as restored:
        assert restored.unreadable == []
        assert restored.notes == [f"{lost} is missing, so the backup {shard.first.id} was used"]
    assert shard.count_restored() == shard.count_restored(20) == 1
    assert shard.list_ranges() == [(0, 20)]


def test_segments_without_needed_entries_may_be_damaged(shard):
    """One precedes the backup, and the others have no entries of the shard."""
    [old] = shard.add_segments(10)
    shard.back_up(20)
    shard.log.add({}, {}, force_segment=True)
    _, empty, _ = shard.add_segments(30)
    shard.log.add({}, {}, force_segment=True)
    shard.archive(shard.log, shard.index, shard.index, 50)
    for name in (old, empty, shard.log.last_name):
        shard.store.put(name, b"damaged")
    assert shard.count_restored() == shard.count_restored(50) == 2
    assert shard.list_ranges() == [(0, 1), (10, 50)]


def test_a_damaged_chunk_affects_only_its_own_rows(shard, monkeypatch):
    """The search passes over the chunk, and never takes one of its rows for absent."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES_MAX", 200)
    shard.add_segments(10, 20, 30)
    manifest = shard.back_up(40)
    state = manifest.shards[0].state
    lost = state[len(state) // 2]
    shard.store.delete(lost.name)
    failures = 0
    with load_shard(shard.store, manifest, GROUP, on_demand=True) as restored:
        for key, value in shard.engine.view(GROUP).scan(b"", b"\xff" * 4):
            try:
                assert restored.view.get(key) == value
            except NotStoredError:
                failures += 1
        with pytest.raises(NotStoredError):
            list(restored.view.scan(b"", b"\xff" * 4))
    assert failures == lost.rows


def test_a_pruned_log_is_a_gap_but_no_damage(shard):
    """A backup that has outlived its log is restored when it is selected."""
    pruned = shard.add_segments(10, 20)
    record_prune(shard.store, CLUSTER, [shard.first, shard.back_up(30)], pruned)
    shard.add_segments(40)
    shard.store.delete(*pruned)
    result = verify(shard.store, CLUSTER)
    assert not result.problems
    [warning] = result.warnings
    assert warning.startswith("the archive of s1 has a gap from 2027-01-15T08:00:00.001Z to ")
    assert shard.list_ranges() == [(0, 1), (20, 45)]
    assert shard.count_restored(backup=shard.first.id) == 0


def test_a_time_is_restorable_only_if_all_shards_are(shard):
    """The second shard begins later, and its log ends earlier."""
    shard.add_segments(10, 20)
    [first] = shard.first.shards
    second = replace(first, group=2, clock_ms=START_MS + 1)
    manifest = replace(shard.first, began_ms=START_MS + 7, shards=(first, second))
    shard.store.put(manifest.name, manifest.encode())
    assert shard.list_ranges() == [(1, 7)]


@pytest.mark.parametrize(
    ("first", "second", "merged"),
    [
        ((1, 5, "a"), (5, 9, "a"), (1, 9)),
        ((1, 9, "a"), (2, 5, "a"), (1, 9)),
        ((1, None, "a"), (2, None, "a"), (1, None)),
        ((1, 5, "a"), (6, 9, "a"), None),
        ((1, 5, "a"), (2, 9, "b"), None),
        ((1, 5, "a"), (2, None, "a"), None),
        ((1, None, "a"), (2, 5, "a"), None),
    ],
)
def test_the_gaps_of_two_shards_are_merged_if_they_are_one_event(first, second, merged):
    """They must overlap, have one cause, and be both open or both closed."""
    gaps = [CoverageGap(*each, is_damage=False) for each in (first, second)]
    shards = [ShardCoverage(group, gaps=[gap]) for group, gap in enumerate(gaps, 1)]
    expected = [([1], gaps[0]), ([2], gaps[1])]
    if merged:
        expected = [([1, 2], CoverageGap(*merged, "a", is_damage=False))]
    assert StoreCoverage(shards=shards).merge_gaps() == expected


def test_the_gaps_of_a_long_log_take_few_reads(shard, monkeypatch):
    """Only the segments at the ends of the unbroken parts are read."""
    names = shard.add_segments(*range(10, 130, 10))
    shard.store.delete(names[5])
    reads = []
    get = shard.store.get
    monkeypatch.setattr(shard.store, "get", lambda name: reads.append(name) or get(name))
    assert shard.list_ranges() == [(0, 55)]
    assert [names.index(each) for each in reads if each in names] == [0, 4, 6, 11]


@pytest.mark.parametrize("command", ["list", "verify"])
def test_the_commands_show_ranges_and_gaps(shard, tmp_path, command):
    """Both exit with status 1, in text and in JSON."""
    name = shard.add_segments(10, 20, 30)[1]
    shard.store.put(name, shard.store.get(name)[::-1])
    arguments = ["backup", command, f"--store={tmp_path}/store"]
    text = CliRunner().invoke(app, arguments)
    end = "2027-01-15T08:00:00.015Z"
    assert f"restorable from 2027-01-15T08:00:00Z to {end}" in text.stdout
    assert f"gap in s1 from {end} to the latest state: {name} is damaged" in text.stdout
    result = CliRunner().invoke(app, [*arguments, "-o", "json"])
    [gap] = json.loads(result.stdout)["coverage"]["shards"][0]["gaps"]
    assert (gap["from_ms"], gap["until_ms"], gap["is_damage"]) == (START_MS + 15, None, True)
    assert text.exit_code == result.exit_code == 1


def test_a_restore_continues_through_a_clock_that_was_ahead(shard):
    """Mail with a future date belongs to every time after the correction of the clock."""
    shard.add_segments(10, YEAR_MS, YEAR_MS + 1)
    rewind = {"rewind_from_ms": START_MS + YEAR_MS + 1}
    shard.execute(command_pb2.Command(time_ms=START_MS + 30, adjust_clock=rewind))
    shard.archive(shard.log, shard.index - 1, shard.index, 35)
    names = shard.add_segments(40)
    assert [shard.count_restored(each) for each in (15, 35, 45)] == [1, 3, 4]
    assert shard.list_ranges() == [(0, 15), (30, 45)]
    with pytest.raises(ClusterError, match="archived only until"):
        shard.count_restored(50)
    shard.store.delete(names[2])
    with pytest.raises(ClusterError, match="is missing"):
        shard.count_restored(45)


@pytest.mark.parametrize("offset_ms", [YEAR_MS, 2 * HOUR_MS, -2 * HOUR_MS, -YEAR_MS])
def test_a_period_with_a_wrong_clock_is_not_restored(shard, offset_ms):
    """The outages before and after that period remain restorable."""
    start_ms = 10 * HOUR_MS
    end_ms = start_ms + 3 * HOUR_MS
    wrong_ms = range(start_ms + offset_ms + 10, end_ms + offset_ms, HOUR_MS // 2)
    shard.add_segments(10, start_ms, *wrong_ms)
    rewind = {"rewind_from_ms": START_MS + wrong_ms[-1]} if offset_ms > 0 else {}
    shard.execute(command_pb2.Command(time_ms=START_MS + end_ms, adjust_clock=rewind))
    shard.archive(shard.log, shard.index - 1, shard.index, end_ms)
    shard.add_segments(30 * HOUR_MS)
    assert shard.list_ranges() == [(0, start_ms + 5), (end_ms, 30 * HOUR_MS + 5)]
    for at_ms in (start_ms + 20, end_ms - 20):
        with pytest.raises(ClusterError, match="clocks of the nodes were wrong"):
            shard.count_restored(at_ms)
    assert shard.count_restored(start_ms + 20, accept_partial=True) >= 2
    assert shard.count_restored(5 * HOUR_MS) == 1
    assert shard.count_restored(20 * HOUR_MS) == 8


@pytest.mark.parametrize("offset_ms", [240_000, -240_000])
def test_the_times_around_a_small_step_back_are_not_restored(shard, offset_ms):
    """The step is found even in a shard that was idle for longer than its size."""
    start_ms = HOUR_MS // 2
    shard.add_segments(10)
    shard.archive(shard.log, shard.index, shard.index, start_ms)
    shard.add_segments(start_ms + offset_ms, start_ms + 100, HOUR_MS)
    for at_ms in (start_ms - 200, start_ms + 200):
        assert not any(first <= at_ms <= last for first, last in shard.list_ranges())
        with pytest.raises(ClusterError, match="clocks of the nodes were wrong"):
            shard.count_restored(at_ms)
    assert [shard.count_restored(each) for each in (20, HOUR_MS - 1)] == [1, 3]


def test_a_backlog_of_the_archiver_is_no_wrong_clock(shard):
    """The position keeps its old time until the archiver has caught up."""
    shard.add_segments(10)
    shard.deliver("alice", b"late", HOUR_MS // 2)
    shard.archive(shard.log, shard.index - 1, shard.index, 15)
    shard.log.add({}, {}, force_segment=True)
    shard.add_segments(HOUR_MS)
    assert shard.list_ranges() == [(0, HOUR_MS + 5)]


def test_a_backup_with_a_future_date_covers_no_time(shard):
    """A prune keeps its predecessor until a correctly dated backup exists."""
    shard.add_segments(10, YEAR_MS)
    shard.back_up(YEAR_MS + 1)
    rewind = {"rewind_from_ms": START_MS + YEAR_MS}
    shard.execute(command_pb2.Command(time_ms=START_MS + 30, adjust_clock=rewind))
    shard.archive(shard.log, shard.index - 1, shard.index, 35)
    shard.add_segments(40)
    prune(shard.store, CLUSTER, 1)
    assert shard.count_restored(35) == 2
    shard.back_up(50)
    prune(shard.store, CLUSTER, 1, monthly=1)
    assert shard.list_ranges() == [(0, 1), (40, 50)]
    assert prune(shard.store, CLUSTER, 1).kept == 1


async def test_a_sample_of_the_damage_sweep(tmp_path):
    """`make backup` runs all cases, also in a bucket."""
    cases = [DamageCase("bodies", "first", "corrupt")]
    sweep = await run_sweep(tmp_path, partial(open_directory, tmp_path), cases)
    assert sweep.exact
    assert sweep.refused


def test_a_prune_keeps_a_damaged_segment_that_follows_the_oldest_backup(shard):
    """The damage is still reported, instead of passing for a part of the log that was pruned."""
    shard.add_segments(10)
    shard.back_up(18)
    _, damaged, last = shard.add_segments(20, 30)
    shard.store.put(damaged, b"damaged")
    prune(shard.store, CLUSTER, 1)
    assert list_segment_names(shard.store, CLUSTER) == [damaged, last]
    with pytest.raises(DamagedBackupError, match=damaged):
        shard.count_restored()
