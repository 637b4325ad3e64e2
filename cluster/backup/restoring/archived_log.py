"""Reads the archived log entries that continue a shard's backup within the same history.

Segments record their history, except those from releases up to 0.3.0. After a forced recovery,
those simply continue with whatever followed the archived index. This is detected from the terms: a
leader's first entry is either a no-op or the forced configuration, so if a term starts with
anything else, its real start was not archived.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterator, Sequence

from mailraft.cluster.backup.format.archive import (
    get_position,
    iter_segments,
    list_segment_names,
    parse_segment_time_ms,
    read_head,
    read_segment,
    verify_entries,
)
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import BackupManifest, ShardSelector, SlotOwner
from mailraft.cluster.backup.format.store import BackupStore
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
        names: Sequence[str] | None = None,
    ) -> None:
        """Prepare to read the log that follows `base`.

        With `trust`, reading continues past an entry that may have been written after a forced
        recovery of the shard; see `is_doubtful`. `names` restricts the segments that are read.
        With a SlotOwner, the log continues in each child that receives the slot.
        """
        shard = base.shard(group)
        assert shard is not None, "the caller checked that the backup has this shard"
        self._store, self._base, self._group = store, base, shard.group
        self._slot = group.slot if isinstance(group, SlotOwner) else None
        self._start_ms = base.began_ms
        self._trust, self._names = trust, names
        self._term = shard.term
        self._version = base.configuration_version(shard.group)
        self._saw_forced_configuration = (
            False  # Whether a forced configuration entry has been read.
        )
        self.index = shard.index  # The index of the last entry read.
        self.until_ms = base.began_ms  # Every write acknowledged before this time has been read.
        self.stop_reason = ""  # Why the log ended before the end of the archive, if it did.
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

    def __iter__(self) -> Iterator[Entry]:
        """Yield the entries in order. Raises DamagedBackupError or NotStoredError."""
        while (child := (yield from self._iter_shard())) is not None:
            self._group, self._start_ms = child.group, child.origin.split_time_ms
            self.index += 1
            yield ChildStartEntry(self.index, self._term, EntryKind.NOOP)

    def _iter_shard(self) -> Generator[Entry, None, pb.ShardLog | None]:
        """Yield the entries of the current shard, and return the child that continues them."""
        archived = self.history
        names = self._list_segments() if self._names is None else self._names
        for name, segment in iter_segments(self._store, names):
            # A segment lists the shards by number, so this is the earliest such split.
            child = next((each for each in segment.shards if self._takes_slot(each.origin)), None)
            if child is not None and child.origin.split_index <= self.index:
                self.stop_reason = f"a forced recovery lost the split that made shard {child.group}"
                return None
            for shard in (each for each in segment.shards if each.group == self._group):
                if shard.configuration_version:
                    archived = get_position(shard).history
                if self._is_earlier(name, shard):
                    continue
                if shard.configuration_version and archived > self.history:
                    self.stop_reason = (
                        "the shard had a forced recovery and continued in a new history"
                    )
                    return None
                entries = verify_entries(name, shard)
                for entry in (each for each in entries if each.index > self.index):
                    self.stop_reason = self._explain_discontinuity(
                        entry, has_version=shard.configuration_version != 0
                    )
                    if self.stop_reason:
                        return None
                    self._advance(entry)
                    yield entry
                    if child is not None and entry.index == child.origin.split_index:
                        return child
                if shard.last_index <= self.index:
                    self.until_ms = max(self.until_ms, shard.time_ms)
        head = read_head(self._store, self._base.cluster_id).get(self._group)
        if head is not None and head.index <= self.index and archived == self.history:
            self.until_ms = max(self.until_ms, head.time_ms)
        return None

    def _takes_slot(self, origin: cluster_pb2.ShardOrigin) -> bool:
        is_child = origin.parent_shard == self._group
        return is_child and self._slot is not None and origin.split_slot <= self._slot

    def _list_segments(self) -> list[str]:
        """List the segments to read. In a bucket, those before the backup cost too many requests.

        The times in the names only suggest where to start, because clocks may differ. The search
        moves back until it finds a segment that ends within the backup, or precedes the shard.
        """
        names = list_segment_names(self._store, self._base.cluster_id)
        if not self._store.is_remote:
            return names
        start, step = bisect_left(names, self._start_ms, key=parse_segment_time_ms) - 1, 1
        while start > 0 and not all(
            shard.configuration_version
            and (get_position(shard).history, shard.last_index) <= (self.history, self.index)
            for shard in read_segment(self._store, names[start]).shards
            if shard.group == self._group
        ):
            start, step = start - step, 2 * step
        return names[max(0, start) :]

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
        if entry.index != self.index + 1:
            return f"entries {self.index + 1} to {entry.index - 1} were not archived"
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
