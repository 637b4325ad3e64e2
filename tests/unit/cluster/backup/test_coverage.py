"""Tests of what the list of backups, the scrub and a prune conclude from the files of a store."""

from __future__ import annotations

import pytest

from mailraft.cluster.backup.coverage import compute_coverage
from mailraft.cluster.backup.format.archive import ArchivePosition, LogArchive, list_segment_names
from mailraft.cluster.backup.format.catalog import record_backups
from mailraft.cluster.backup.format.manifest import BackupChunk, BackupManifest, ShardBackup
from mailraft.cluster.backup.inventory import REQUEST_BYTES, StoreInventory
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.backup.scrub import FILE_BYTES_MIN, StoreScrubber
from mailraft.cluster.backup.stores.bucket import BucketStore
from mailraft.cluster.backup.wrong_dates import WrongDateSurvey
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import command_pb2, raft_pb2
from mailraft.node.consensus.forcing import FORCED_VERSION
from memory_bucket import MemoryBucket

CLUSTER = "cluster-a"
MINUTE_MS = 60_000
ALL_BYTES = 1 << 30


class SketchedStore(BucketStore):
    """A store whose history is given in words. Shard 1 receives entries, and shard 2 is idle.

    `b10` is a backup at index 10, and `10-20` is a segment with the entries after that index. A
    suffix says what happens to the file, and `:old` gives it the name of release 0.6.0. An entry is
    dated with its index, plus 100 ms for each forced recovery. A backup begins 1 ms after its last
    entry, and a segment is read 2 ms after it.
    """

    def __init__(self, sketch: str) -> None:
        super().__init__(MemoryBucket({}))
        self.is_remote = False
        self.words: dict[str, str] = {}  # By file name.
        self._archive = LogArchive(self, CLUSTER)
        self._history = 0
        for word in sketch.split():
            self.perform(word)

    def perform(self, word: str) -> None:
        action, _, fault = word.partition(":")
        if action == "force":
            self._history += 1
        elif action == "restart":
            self._archive = LogArchive(self, CLUSTER)
            self._archive.open()
        elif action == "prune":
            prune(self, CLUSTER, 1)
        elif action.startswith("b"):
            self._alter(self._add_backup(int(action[1:]), fault), action, fault)
        else:
            self._alter(self._add_segment(*map(int, action.split("-"))), action, fault)

    def _alter(self, name: str, action: str, fault: str) -> None:
        self.words[name] = action
        if fault == "old":
            old_name = name.rsplit("-", 3)[0]
            self.words[old_name] = action
            self.put(old_name, self.get(name))
        if fault in ("old", "missing"):
            self.delete(name)
        if fault == "damaged":
            self.put(name, b"damaged")
        if fault == "rotten":  # The listing shows the right size.
            self.put(name, self.get(name)[::-1])

    def _add_backup(self, index: int, fault: str) -> str:
        time_ms = index + 100 * self._history
        state = (BackupChunk(f"{index:064}", 1, 1),) if fault == "incomplete" else ()
        shards = (
            ShardBackup(1, index, 1, "", time_ms, 0, 0, 0, state, ()),
            ShardBackup(2, 1, 1, "", 0, 0, 0, 0, (), ()),
        )
        saved = {"shards": [{"id": 1, "configurationVersion": 1 + self._history * FORCED_VERSION}]}
        manifest = BackupManifest(
            f"b-{time_ms:03}", CLUSTER, "1.0.0", time_ms + 1, 0, "", 0, saved, {}, shards
        )
        self.put(manifest.name, manifest.encode())
        record_backups(self, CLUSTER, [manifest])
        return manifest.name

    def _add_segment(self, after: int, last: int) -> str:
        time_ms = last + 100 * self._history + 2
        entries = [raft_pb2.LogEntry(index=each + 1) for each in range(after, last)]
        positions = {
            1: ArchivePosition(last, time_ms, 1 + self._history * FORCED_VERSION),
            2: ArchivePosition(1, time_ms, 1),
        }
        self._archive.add({1: entries}, positions, force_segment=True, force_head=True)
        return self._archive.last_name


def describe_coverage(store: SketchedStore) -> str:
    """Return the ranges of shard 1, and then its gaps with the last word of each cause."""
    coverage = compute_coverage(StoreInventory(store, CLUSTER))
    shard = coverage.shards[0]
    problems = [each for each in shard.gaps if each.is_damage or each.until_ms is None]
    assert sum(each.startswith("shard 1 ") for each in coverage.list_problems()) == len(problems)
    parts = [f"{each.from_ms}-{each.until_ms}" for each in shard.ranges]
    for gap in shard.gaps:
        causes = "+".join(each.split()[-1] for each in gap.cause.split("; "))
        assert gap.is_damage == causes.endswith(("missing", "damaged"))
        parts.append(f"{causes}:{gap.from_ms}-{gap.until_ms or ''}")
    return " ".join(parts)


def survey(store: SketchedStore) -> StoreScrubber:
    """Return a scrubber that has resumed its pass and listed the store."""
    scrubber = StoreScrubber(store, CLUSTER)
    scrubber.load()
    scrubber.survey()
    return scrubber


@pytest.mark.parametrize(
    ("sketch", "coverage", "lost", "gaps", "damaged", "unrestorable"),
    [
        ("b10 10-20 b20 20-30", "10-32", 0, 0, [], []),
        ("b10 b20", "10-11 20-21 pruned:11-20", 0, 0, [], []),
        ("10-20", "shard:0-", 0, 0, [], [1, 2]),
        ("10-20 b15", "15-22", 0, 0, [], []),
        ("b10 10-20 15-30 18-25", "10-32", 0, 0, [], []),
        # The archiver has skipped entries that were compacted.
        ("b10 15-20", "10-11 pruned:11-", 0, 1, [], [1]),
        ("b10 10-20 30-40 b30", "10-22 30-42 pruned:22-30", 0, 1, [], []),
        ("b10 10-20 30-40 b25", "10-22 25-26 pruned:22-25 pruned:26-", 0, 1, [], [1]),
        # The names of release 0.6.0 do not show whether a segment is missing.
        ("b10 10-20:old 20-30:old 30-40", "10-42", 0, 0, [], []),
        ("b10 15-20:old", "10-11 missing:11-", 1, 1, [1], [1]),
        ("b10 15-20:old b15", "10-11 15-22 pruned:11-15", 0, 0, [], []),
        ("b10 10-20:old 30-40:old", "10-22 missing:22-", 1, 1, [1], [1]),
        ("b10 10-20:old b30 30-40:old", "10-22 30-42 pruned:22-30", 0, 1, [], []),
        ("b10 10-20 b30 30-40:old", "10-22 30-42 missing:22-30", 1, 1, [1], []),
        ("0-5:old 7-10:old b12 10-20:old", "12-22", 0, 1, [], []),
        # Segments are lost.
        ("b10 10-20:missing 20-30", "10-11 missing:11-", 1, 1, [1], [1]),
        ("b10 10-20 20-30:missing 30-40 b35", "10-22 35-42 missing:22-35", 1, 1, [1], []),
        ("b10 10-20:damaged b20 20-30", "10-11 20-32 damaged:11-20", 1, 0, [1, 2], []),
        ("b10 10-20:damaged 20-30 b25", "10-11 25-32 damaged:11-25", 1, 1, [1], []),
        ("b10 10-20 20-30:damaged 30-40:missing 40-50", "10-22 damaged:22-", 2, 1, [1], [1]),
        ("b10 10-20 20-30:damaged 30-40:damaged 40-50", "10-22 damaged:22-", 2, 1, [1], [1]),
        ("b10 10-20 20-20:missing 20-30", "10-32", 1, 0, [1, 2], []),
        ("b10 10-20 20-20:missing 20-30 40-50", "10-32 pruned:32-", 1, 1, [1, 2], [1]),
        ("b10 10-20 20-30:missing restart 30-40 b40", "10-22 40-42 missing:22-40", 1, 1, [1], []),
        ("b10 10-20 b20 20-30 prune 30-40", "20-42", 0, 0, [], []),
        ("b10 10-20:missing b20 20-30 prune", "20-32", 0, 0, [], []),
        ("b10 10-20 b20 20-30:missing 30-40 prune", "20-21 missing:21-", 1, 1, [1], [1]),
        # After a forced recovery, the same indexes belong to other entries.
        ("b10 10-20 force b15 15-30", "10-22 115-132 recovery:22-115", 0, 1, [], []),
        ("b10 10-20 force 20-30", "10-22 pruned:22-", 0, 1, [], [1]),
        ("b10 10-20 force b15:missing", "10-22 missing:22-", 1, 0, [1, 2], [1, 2]),
        # Manifests and chunks are lost.
        ("b10:missing 10-20 b20", "20-22 missing:11-20", 1, 0, [1, 2], []),
        ("b5:damaged b10 10-20 b20:damaged", "10-22 damaged:6-10", 2, 0, [1, 2], [1, 2]),
        ("b10:incomplete 10-20 b15", "15-22 missing:10-15", 1, 0, [1], []),
        ("b10 10-20:missing 20-30 b30:incomplete", "10-11 missing+missing:11-", 2, 1, [1], [1]),
        ("b10 b20:incomplete b30:incomplete b40", "10-11 40-41 missing:11-40", 2, 0, [1], []),
        ("b10 b20:incomplete", "10-11 missing:11-", 1, 0, [1], [1]),
    ],
)
def test_the_list_and_the_scrub_agree_on_each_loss(
    sketch, coverage, lost, gaps, damaged, unrestorable
):
    """A restarted scrub confirms its findings before it begins another pass."""
    store = SketchedStore(sketch)
    assert describe_coverage(store) == coverage
    for continues_pass in (True, False):
        scrubber = survey(store)
        scrubber.check(ALL_BYTES, continues_pass)
        assert len(scrubber.list_lost_files()) == lost
        assert sum(len(each.groups) for each in scrubber.holes.values()) == gaps
        assert scrubber.find_damaged_groups([1, 2]) == set(damaged)
        assert scrubber.find_unrestorable_groups([1, 2]) == set(unrestorable)
        scrubber.save()


def test_a_survey_finds_missing_files_without_a_pass():
    """It reads only the segments around a break, and forgets a loss that an operator repairs."""
    store = SketchedStore("b1:incomplete b10 10-20:old 20-30:old 30-40 40-50 50-60 60-70")
    name = list_segment_names(store, CLUSTER)[4]
    original = store.get(name)
    store.delete(name)
    scrubber = survey(store)
    suspects = [store.words.get(each, "chunk") for each in scrubber.suspects]
    assert suspects == ["chunk", "10-20", "60-70"]
    assert scrubber.check(ALL_BYTES, continues_pass=False) == 4 * FILE_BYTES_MIN
    assert not scrubber.is_pass_complete
    assert scrubber.list_lost_files()[1:] == [name.rsplit("-", 4)[0] + "-*"]
    for data, lost in ((b"damaged", [name]), (original, [])):
        store.put(name, data)
        scrubber.survey()
        scrubber.check(ALL_BYTES)
        assert scrubber.is_pass_complete
        assert scrubber.list_lost_files()[1:] == lost
        assert scrubber.has_segment(name) == (not lost)
    scrubber.save()
    store.perform("b70")
    store.perform("prune")
    scrubber = survey(store)
    scrubber.check(ALL_BYTES)
    assert not scrubber.list_lost_files()


@pytest.mark.parametrize(("requests", "unread", "rotten"), [(0, 3, 0), (1, 2, 0), (2, 1, 1)])
def test_a_limited_check_reads_the_newest_files_and_counts_the_others(requests, unread, rotten):
    """A file that is known to be lost costs nothing, and a lost record is found without a limit."""
    store = SketchedStore("b10 10-20:rotten 20-30:rotten 30-40 40-50:damaged")
    records = {f"clusters/{CLUSTER}/{each}" for each in ("head-copy", "owner", "catalog")}
    for name in records:
        store.put(name, b"damaged")
    store.delete(f"clusters/{CLUSTER}/head")
    inventory = StoreInventory(store, CLUSTER)
    assert inventory.read_files(requests * REQUEST_BYTES) == unread
    found = [store.words.get(each, each) for each in inventory.damaged]
    assert set(found) == {*records, f"clusters/{CLUSTER}/head", "40-50", *["20-30"] * rotten}


@pytest.mark.parametrize(
    ("sketch", "kept"),
    [
        ("10-20 20-30", "10-20 20-30"),
        ("b10 10-20 20-30 30-40 b25", "20-30 30-40"),
        ("b10 10-20 20-30 b30", "20-30"),
        ("b10 10-20 b20 25-25 25-30", "25-30"),
        ("b10 10-20:damaged b20 20-30 30-40", "20-30 30-40"),
        ("b10 10-20 20-30:damaged b25 30-40 40-50", "20-30 30-40 40-50"),
        ("b10 10-20 b20 20-30:damaged 30-30 30-40", "20-30 30-30 30-40"),
        ("b10 10-20 b20 20-30:damaged 30-40:damaged", "20-30 30-40"),
        ("b10 10-20 20-30:damaged force b15 15-25 25-35", "15-25 25-35"),
        ("b10 10-20 20-30 force b15 15-25 25-35", "15-25 25-35"),
        ("b10 10-20 b20 20-20 force 5-10 10-15", "5-10 10-15"),
        ("b10 10-20 b20 20-30:damaged force 5-10 10-15", "20-30 5-10 10-15"),
    ],
)
def test_a_prune_keeps_each_segment_that_may_follow_the_backup(sketch, kept):
    """The last segment is always kept, and histories are compared before indexes."""
    store = SketchedStore(f"{sketch} prune")
    assert [store.words[each] for each in list_segment_names(store, CLUSTER)] == kept.split()


@pytest.mark.parametrize(
    ("minutes", "periods"),
    [
        ("1000 1010 2000", []),
        ("1000 1010 1005 1020", [(1000, 1015, 3)]),
        ("1000 1060 1000", [(940, 1120, 3)]),
        ("1000 1061 1000", [(1000, 1061, 2)]),
        ("1000 1500 1510 1020 1030", [(1000, 1510, 2)]),
        ("1000 1500 1510 1020 1030! 1040", [(1000, 1030, 2)]),
        ("1000 500 510 1020", [(1000, 1020, 2)]),
        ("1000 500 510 1020!", [(0, 1020, 0)]),
        ("1000 500! 510", [(0, 500, 0)]),
        ("1000 1100 500 510", []),
        ("1000 1200 1500 1010", [(1000, 1500, 2)]),
        ("500 1000 1500 1010", [(1000, 1500, 3)]),
        ("1000 1500 1010 3000", [(1000, 1500, 2)]),
        ("100 1000 500 1010", [(1000, 1010, 3)]),
        ("1000 500 700 1010", [(1000, 1010, 2)]),
        ("1000 1440 940", [(1000, 1440, 2)]),
        ("1000 1500 1000 1500", [(1000, 1500, 2)]),
        ("1000 1500 1010! 1600 1020!", [(1010, 1020, 4), (1000, 1010, 2)]),
        ("1000 1500 1010 500 1020", [(1010, 1020, 4), (1000, 1500, 2)]),
    ],
)
def test_a_jump_back_is_paired_with_the_jump_that_offsets_it(minutes, periods):
    """Each number is the time of an entry, and `!` marks one that rewinds the shard's clock."""
    shard = pb.ShardLog(group=1)
    for index, word in enumerate(minutes.split(), 1):
        command = command_pb2.Command(time_ms=int(word.rstrip("!")) * MINUTE_MS)
        if word.endswith("!"):
            command.adjust_clock.rewind_from_ms = 10_000 * MINUTE_MS
        payload = command_pb2.CommandBatch(commands=[command]).SerializeToString()
        shard.entries.add(index=index, kind=raft_pb2.ENTRY_KIND_COMMAND, payload=payload)
    dates = WrongDateSurvey()
    dates.add("first", pb.LogSegment(shards=[shard]))
    child = pb.ShardLog(group=2, origin={"parent_shard": 1})
    dates.add("second", pb.LogSegment(shards=[child]))
    found = dates.list_periods(1)
    assert [
        (e.from_ms / MINUTE_MS, e.until_ms / MINUTE_MS, e.first_index) for e in found
    ] == periods
    assert dates.list_periods(2) == found
    for each in found:
        assert each.affects(each.from_ms, each.first_index)
        assert each.affects(each.from_ms + 1, each.first_index - 1)
        assert not each.affects(each.from_ms, each.first_index - 1)
        assert not each.affects(each.until_ms, each.first_index)
