"""Finds the unbroken parts of each shard's archived log, without reading most of its segments.

Where the names of segments show that they continue each other, only the first and the last are
read. The names that releases up to 0.6.0 have written show nothing, so all of those are read.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise

from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    get_position,
    iter_segments_or_damage,
    parse_segment_time_ms,
)
from mailraft.cluster.backup.format.segment_name import (
    LAST_SEGMENTS_MISSING,
    describe_missing_before,
    describe_missing_predecessor,
    parse_link,
)
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.cluster.backup.wrong_dates import WrongDateSurvey
from mailraft.internal.v1 import backup_service_pb2 as pb


@dataclass(slots=True)
class LogSpan:
    """Consecutive archived entries of one shard in one history."""

    history: int
    after_index: int
    last_index: int
    until_ms: int  # The entries include every write that was acknowledged before this time.
    loss: str = ""  # This names the lost file if one has caused the gap before the span.


@dataclass(frozen=True, slots=True)
class SplitPoint:
    """The parent of a shard, and the last log index that both share."""

    parent: int
    index: int


class LogSurvey:
    """The spans of each shard in the order of the archive, and the splits that it records."""

    def __init__(
        self,
        store: BackupStore,
        damaged: dict[str, str],
        pruned_ms: int,
        backup_indexes: Container[tuple[int, int]],
    ) -> None:
        """Prepare a survey, which adds the damage that it finds to `damaged`, by file name.

        `backup_indexes` has the shard and the log index of each part of a backup.
        """
        self._store = store
        self._damaged = damaged
        self._pruned_ms = pruned_ms
        self._backup_indexes = backup_indexes
        self._contents: dict[str, dict[int, LogSpan]] = {}  # By segment and shard.
        self.spans = defaultdict[int, list[LogSpan]](list)
        self.splits: dict[int, SplitPoint] = {}  # By child.
        self.wrong_dates = WrongDateSurvey()

    def run(self, names: list[str], head: Mapping[int, ArchivePosition]) -> None:
        """Survey the segments with these names. `head` must have been read before the listing."""
        while unread := [each for each in self._find_ends(names) if each not in self._contents]:
            self._read(unread)
        loss = ""
        previous = ""
        for name in names:
            listed_ms = parse_segment_time_ms(previous) if previous else 0
            loss = loss or describe_missing_predecessor(name, max(listed_ms, self._pruned_ms))
            if name in self._damaged:
                loss = loss or self._damaged[name]
            elif name in self._contents:
                for group, span in self._contents[name].items():
                    span.loss = loss or self._infer_loss(previous, name, group, span)
                    self._add(group, span, is_joined=self._is_joined(previous, name))
                loss = ""
            previous = name
        for group, position in head.items():
            history = max([position.history, *(each.history for each in self.spans[group])])
            span = LogSpan(history, position.index, position.index, position.time_ms)
            span.loss = loss or LAST_SEGMENTS_MISSING
            self._add(group, span, is_joined=False)

    def _find_ends(self, names: list[str]) -> list[str]:
        """Return the first and the last name of each series of segments that are joined."""
        ends = {*names[:1], *names[-1:]}
        for pair in pairwise(names):
            if not self._is_joined(*pair):
                ends.update(pair)
        return sorted(ends - self._damaged.keys())

    def _is_joined(self, previous: str, name: str) -> bool:
        link = parse_link(name)
        if link is None or parse_link(previous) is None:
            return False
        if previous in self._damaged or name in self._damaged:
            return False
        return link.is_continuous and link.previous_ms == parse_segment_time_ms(previous)

    def _read(self, names: Iterable[str]) -> None:
        for name, segment in iter_segments_or_damage(self._store, names):
            if isinstance(segment, str):
                self._damaged[name] = segment
                continue
            self.wrong_dates.add(name, segment)
            self._contents[name] = {each.group: _to_span(each) for each in segment.shards}
            for shard in segment.shards:
                if shard.HasField("origin"):
                    origin = shard.origin
                    self.splits[shard.group] = SplitPoint(origin.parent_shard, origin.split_index)

    def _infer_loss(self, previous: str, name: str, group: int, span: LogSpan) -> str:
        """Return the loss that a gap before a span would prove, although no name shows one."""
        ends_at_backup = (group, span.after_index) in self._backup_indexes
        is_loss = is_gap_a_loss(previous, name, self._pruned_ms, ends_at_backup=ends_at_backup)
        return describe_missing_before(name) if is_loss else ""

    def _add(self, group: int, span: LogSpan, *, is_joined: bool) -> None:
        spans = self.spans[group]
        if spans and spans[-1].history == span.history:
            last = spans[-1]
            if is_joined or span.after_index <= last.last_index:
                if span.last_index >= last.last_index:
                    last.last_index = span.last_index
                    last.until_ms = span.until_ms or last.until_ms
                return
        spans.append(span)


def is_gap_a_loss(previous: str, name: str, pruned_ms: int, *, ends_at_backup: bool) -> bool:
    """Return whether a gap in a shard's log between two segments proves that a segment is lost.

    `previous` is empty at the start of the archive.
    """
    listed_ms = parse_segment_time_ms(previous) if previous else 0
    if listed_ms < pruned_ms:
        return False
    if (link := parse_link(name)) is not None:
        return link.is_continuous
    # After a compaction or a forced recovery, earlier releases continued from a new backup.
    is_restart = ends_at_backup and not parse_link(previous)
    return not is_restart


def _to_span(shard: pb.ShardLog) -> LogSpan:
    after_index = shard.last_index - len(shard.entries)
    return LogSpan(get_position(shard).history, after_index, shard.last_index, shard.time_ms)
