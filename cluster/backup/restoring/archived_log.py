"""Reads the archived log entries that continue a shard's backup within the same history.

Segments record their history, except those from releases up to 0.3.0. After a forced recovery,
those simply continue with whatever followed the archived index. This is detected from the terms: a
leader's first entry is either a no-op or the forced configuration, so if a term starts with
anything else, its real start was not archived.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterator

from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    get_position,
    iter_segments_or_damage,
    list_segment_names,
    load_head,
    parse_segment_time_ms,
    read_segment,
    verify_entries,
)
from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.backup.format.history import HistoryPosition, compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardSelector, SlotOwner
from mailraft.cluster.backup.format.segment_name import (
    LAST_SEGMENTS_MISSING,
    describe_missing_before,
    describe_missing_predecessor,
    parse_link,
)
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.node.common.interfaces import Entry, EntryKind
from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.node.engine.records import decode_configuration_entry
from mailraft.v1 import cluster_pb2


class ChildStartEntry(Entry):
    """Stands for the index at which a child diverges from its parent. No log has that entry."""

    __slots__ = ()


class LogAfterBackup:
    """An iterable of the archived entries that follow a backup of one shard.

    Iterate it once and to the end; its attributes then describe where and why the log ended.
    """

    def __init__(
        self,
        store: BackupStore,
        base: BackupManifest,
        group: ShardSelector,
        *,
        trust: bool = True,
        pruned_ms: int = 0,
    ) -> None:
        """Prepare to read the log that follows `base`.

        With `trust`, reading continues past an entry that may have been written after a forced
        recovery of the shard; see `is_doubtful`. `pruned_ms` comes from the catalog.
        With a SlotOwner, the log continues in each child that receives the slot.
        """
        shard = base.shard(group)
        assert shard is not None, "the caller checked that the backup has this shard"
        self._store, self._base, self._group = store, base, shard.group
        self._slot = group.slot if isinstance(group, SlotOwner) else None
        self._start_ms = base.began_ms
        self._trust = trust
        self._pruned_ms = pruned_ms
        self._term = shard.term
        self._version = base.configuration_version(shard.group)
        self._saw_forced_configuration = (
            False  # Whether a forced configuration entry has been read.
        )
        self.index = shard.index  # The index of the last entry read.
        self.until_ms = base.began_ms  # Every write acknowledged before this time has been read.
        self.stop_reason = ""  # Why the log ended before the end of the archive, if it did.
        self.has_gap = False  # It ended although the archive continues in the same history.
        # This names a lost segment, until a later file shows that the shard had no entries in it.
        self.loss = ""
        self._loss_ms = 0  # The time in the name of the last damaged segment.
        self.is_mixed = False  # It ended because the archive silently continued in another history.
        # The archive may have continued in another history. Comparing the result with the next
        # backup decides this.
        self.is_doubtful = False

    @property
    def group(self) -> int:
        """The shard whose log is being read."""
        return self._group

    @property
    def term(self) -> int:
        """The term of the last entry read."""
        return self._term

    @property
    def history(self) -> int:
        return compute_history(self.index, self._version)

    @property
    def position(self) -> HistoryPosition:
        return HistoryPosition(self.history, self.index)

    def __iter__(self) -> Iterator[Entry]:
        """Yield the entries in order, up to the first one that is missing or damaged."""
        while (child := (yield from self._iter_shard())) is not None:
            self._group, self._start_ms = child.group, child.origin.split_time_ms
            self.index += 1
            yield ChildStartEntry(self.index, self._term, EntryKind.NOOP)

    def _iter_shard(self) -> Generator[Entry, None, pb.ShardLog | None]:
        """Yield the entries of the current shard, and return the child that continues them."""
        archived = self.history
        # The head file is read first, because a running service advances it after each segment.
        head = load_head(self._store, self._base.cluster_id).get(self._group)
        segment_ms = 0
        for name, segment in self._iter_intact_segments():
            # A segment lists the shards by number, so this is the earliest such split.
            child = next((each for each in segment.shards if self._takes_slot(each.origin)), None)
            if child is not None and child.origin.split_index <= self.index:
                self.stop_reason = f"a forced recovery lost the split that made shard {child.group}"
                return None
            shard = next((each for each in segment.shards if each.group == self._group), None)
            if shard is not None and shard.configuration_version:
                archived = get_position(shard).history
            if shard is not None and not self._is_earlier(name, shard):
                split_index = child.origin.split_index if child is not None else None
                yield from self._iter_entries(name, shard, split_index)
                if self.stop_reason:
                    return None
                if self.index == split_index:
                    return child
                segment_ms = shard.time_ms
                self._confirm(get_position(shard))
            self.loss = ""
        is_comparable = head is not None and max(archived, head.history) >= self.history
        self._check_end(head if is_comparable else None, segment_ms)
        return None

    def _iter_intact_segments(self) -> Iterator[tuple[str, pb.LogSegment]]:
        listed_ms = self._pruned_ms
        for name, segment in iter_segments_or_damage(self._store, self._list_segments()):
            self.loss = self.loss or describe_missing_predecessor(name, listed_ms)
            listed_ms = max(listed_ms, parse_segment_time_ms(name))
            if isinstance(segment, str):
                self.loss = self.loss or segment
                self._loss_ms = listed_ms
            else:
                yield name, segment

    def _iter_entries(
        self, name: str, shard: pb.ShardLog, split_index: int | None
    ) -> Iterator[Entry]:
        """Yield the new entries of one segment, or set `stop_reason` if they do not follow."""
        if shard.configuration_version and get_position(shard).history > self.history:
            self.stop_reason = "the shard had a forced recovery and continued in a new history"
            return
        after_index = shard.last_index - len(shard.entries)
        if after_index > self.index:
            # Without a link, only an empty segment marks the place where the service skipped.
            if shard.entries and parse_link(name) is None and not self._pruned_ms:
                self.loss = self.loss or describe_missing_before(name)
            self._stop_at_gap(after_index)
            return
        self.loss = ""
        for entry in verify_entries(name, shard):
            if entry.index <= self.index:
                continue
            has_version = shard.configuration_version != 0
            self.stop_reason = self._explain_discontinuity(entry, has_version=has_version)
            if self.stop_reason:
                return
            self._advance(entry)
            yield entry
            if entry.index == split_index:
                return

    def _check_end(self, head: ArchivePosition | None, segment_ms: int) -> None:
        """Compare the end of the log with the head file, given the time in the last segment."""
        if head is not None and head.index > self.index:
            self.loss = self.loss or LAST_SEGMENTS_MISSING
            self._stop_at_gap(head.index)
            return
        if head is not None:
            self._confirm(head)
        # A head file that is no newer than the last intact segment says nothing about later ones.
        is_head_newer = head is not None and head.time_ms > segment_ms
        if is_head_newer or self._loss_ms <= self._base.began_ms:
            self.loss = ""
        if self.loss:
            self.has_gap = True
            self.stop_reason = "the end of the log is unknown"

    def _confirm(self, position: ArchivePosition) -> None:
        """Take the time of an archive position if that is the position of the last entry read."""
        if position.index == self.index and position.time_ms:
            # The latest time counts, and not the highest, because a clock may have been ahead.
            self.until_ms = position.time_ms

    def _stop_at_gap(self, last_index: int) -> None:
        self.has_gap = True
        self.stop_reason = f"the log has a gap from entry {self.index + 1} to {last_index}"

    def _takes_slot(self, origin: cluster_pb2.ShardOrigin) -> bool:
        is_child = origin.parent_shard == self._group
        return is_child and self._slot is not None and origin.split_slot <= self._slot

    def _list_segments(self) -> list[str]:
        """List the segments to read. Those before the backup are not needed.

        The times in the names only suggest where to start, because clocks may differ. The search
        moves back until it finds a segment that ends within the backup, or precedes the shard.
        """
        names = list_segment_names(self._store, self._base.cluster_id)
        start = bisect_left(names, self._start_ms, key=parse_segment_time_ms) - 1
        step = 1
        while start > 0 and not self._ends_within_backup(names[start]):
            start -= step
            step *= 2
        return names[max(0, start) :]

    def _ends_within_backup(self, name: str) -> bool:
        try:
            shards = read_segment(self._store, name).shards
        except DamagedBackupError, NotStoredError:
            return False
        return all(
            shard.configuration_version
            and (get_position(shard).history, shard.last_index) <= self.position
            for shard in shards
            if shard.group == self._group
        )

    def _is_earlier(self, name: str, shard: pb.ShardLog) -> bool:
        """Return whether a log segment predates the last forced recovery before the backup."""
        if shard.configuration_version:
            return get_position(shard).history < self.history
        return self.history > 0 and parse_segment_time_ms(name) < self._base.began_ms

    def _explain_discontinuity(self, entry: Entry, *, has_version: bool) -> str:
        """Return why an entry does not continue the log, or "" if it does.

        `has_version` says whether the entry's archived segment records the shard's membership
        version.
        """
        if entry.term == self._term or self._is_forced(entry):
            return ""
        if entry.term > self._term and entry.kind is EntryKind.NOOP:
            # If exactly one entry was lost, the first archived entry after it is a no-op too, and
            # the missing forced configuration has a term in between. But a skipped term may also
            # just mean that an election had no winner.
            is_doubtful = (
                not has_version
                and entry.term > self._term + 1
                and not self._saw_forced_configuration
            )
            self.is_doubtful |= is_doubtful
            if self._trust or not is_doubtful:
                return ""
        self.is_mixed = True
        return f"entry {entry.index} belongs to another history: the shard had a forced recovery"

    def _is_forced(self, entry: Entry) -> bool:
        if entry.kind is not EntryKind.CONFIGURATION or entry.term <= self._term:
            return False
        return count_forced_recoveries(
            decode_configuration_entry(entry).version
        ) > count_forced_recoveries(self._version)

    def _advance(self, entry: Entry) -> None:
        self._saw_forced_configuration |= self._is_forced(entry)
        self.index, self._term = entry.index, entry.term
        if entry.kind is EntryKind.CONFIGURATION:
            self._version = max(self._version, decode_configuration_entry(entry).version)
