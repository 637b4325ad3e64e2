"""Reads every file of a backup store in turn, and keeps a list of those that are lost.

A survey lists the store, which reveals missing files without reading the others. The files that it
suspects are read first. The position of the pass and the suspects are saved in the store.
"""

from __future__ import annotations

import errno
import json
import logging
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

from mailraft.cluster.backup.format.archive import (
    ArchivePosition,
    get_position,
    parse_segment_time_ms,
    read_segment,
)
from mailraft.cluster.backup.format.catalog import load_catalog, read_catalog, record_backups
from mailraft.cluster.backup.format.chunks import find_damage
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.manifest import (
    BackupChunk,
    BackupManifest,
    format_backups_prefix,
    format_log_prefix,
    list_intact_backups,
)
from mailraft.cluster.backup.format.segment_name import describe_missing_predecessor, parse_link
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError, StoreBusyError
from mailraft.cluster.backup.log_survey import is_gap_a_loss
from mailraft.internal.v1 import backup_service_pb2 as pb

log = logging.getLogger(__name__)

# A smaller file counts as this large, which bounds the rate of requests too.
FILE_BYTES_MIN = 64 * 1024


@dataclass(frozen=True, slots=True)
class LogHole:
    """A place in the archive at which log entries or segments are absent."""

    # The intact segments on both sides. The first name is empty at the start of the archive.
    before_name: str
    after_name: str
    starts: dict[int, ArchivePosition]  # Where each shard's log stops.
    ends: dict[int, pb.ShardLog]  # Where it resumes. These have no entries.
    lost: tuple[str, ...]  # The damaged segments, and the name pattern of a missing one.
    has_unnamed_loss: bool = False  # Only the absent entries show that a segment is missing.

    @property
    def losses(self) -> tuple[str, ...]:
        """The lost segments as they are reported to the operator."""
        if self.has_unnamed_loss:
            return (f"a log segment before {self.after_name}",)
        return self.lost

    @property
    def groups(self) -> set[int]:
        """The shards that lack entries."""
        return {
            group
            for group, start in self.starts.items()
            if group in self.ends and is_before(start, get_position(self.ends[group]))
        }


def is_before(first: ArchivePosition, second: ArchivePosition) -> bool:
    return (first.history, first.index) < (second.history, second.index)


def collect_positions(manifest: BackupManifest) -> dict[int, ArchivePosition]:
    """Return the position from which the archive continues each shard of a backup."""
    return {
        each.group: ArchivePosition(
            each.index, manifest.began_ms, manifest.configuration_version(each.group)
        )
        for each in manifest.shards
    }


class StoreScrubber:
    """Verifies the files of one cluster. All methods that use the store block."""

    def __init__(self, store: BackupStore, cluster_id: str) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._state_name = f"clusters/{cluster_id}/scrub"
        self.manifests: list[BackupManifest] = []
        self.holes: dict[str, LogHole] = {}  # By the segment that follows.
        self._lost_manifests: list[str] = []
        self._damaged: set[str] = set()  # These are chunks and segments.
        self._chunks: dict[str, tuple[BackupFileKind, BackupChunk]] = {}
        self._segment_sizes: dict[str, int] = {}
        self._segments: list[str] = []
        self._pruned_ms = 0
        self._cursor = ""  # The last file that the current pass has read.
        self._remaining: deque[str] = deque()
        self.suspects: deque[str] = deque()
        self._read_bytes = 0

    @property
    def is_pass_complete(self) -> bool:
        return not self._remaining and not self.suspects

    def load(self) -> None:
        """Continue the pass of an earlier process, or begin a new one if its record is lost."""
        with suppress(DamagedBackupError, NotStoredError):
            sealed = self._store.get(self._state_name)
            fields = json.loads(unseal(BackupFileKind.SCRUB, self._state_name, sealed))
            self._cursor = fields["cursor"]
            self.suspects = deque(fields["suspects"])

    def save(self) -> None:
        suspects = sorted({*self._damaged, *self.holes, *self.suspects})
        data = json.dumps({"cursor": self._cursor, "suspects": suspects}).encode()
        self._store.put(self._state_name, seal(BackupFileKind.SCRUB, data))

    def survey(self) -> None:
        """List the store, and plan the rest of the pass.

        Raises NotStoredError if a concurrent prune removes a manifest.
        """
        # A prune updates the catalog and the manifests first, so they are read last.
        stored = {name for name, _ in self._store.list("chunks/")}
        self._segment_sizes = dict(self._store.list(format_log_prefix(self._cluster_id)))
        self._survey_manifests(stored)
        self._segments = [
            each for each in self._segment_sizes if parse_segment_time_ms(each) > self._pruned_ms
        ]
        self._chunks = {
            chunk.name: (kind, chunk)
            for manifest in self.manifests
            for shard in manifest.shards
            for kind, chunk in shard.iter_files()
        }
        names = {*self._chunks, *self._segments}
        self._damaged &= names
        self.holes = {name: hole for name, hole in self.holes.items() if name in names}
        # Known damage is read again, because a backup or an operator may have repaired it.
        suspects = {*self.suspects, *self._damaged, *self.holes, *self._iter_discontinuities()}
        suspects |= self._chunks.keys() - stored
        self.suspects = deque(sorted(suspects & names))
        self._remaining = deque(sorted(each for each in names if each > self._cursor))
        if not self._remaining:
            self._cursor = ""

    def check(self, budget_bytes: int, continues_pass: bool = True) -> int:
        """Read suspects and then other files up to a budget, and return the bytes spent."""
        self._read_bytes = 0
        while self._read_bytes < budget_bytes:
            if self.suspects:
                self._check_file(self.suspects.popleft())
            elif continues_pass and self._remaining:
                name = self._remaining.popleft()
                self._check_file(name)
                self._cursor = name if self._remaining else ""
            else:
                break
        return self._read_bytes

    def has_segment(self, name: str) -> bool:
        """Return whether the last survey found a segment, and no read has shown it damaged."""
        return name in self._segment_sizes and name not in self._damaged

    def list_lost_files(self) -> list[str]:
        segments = (name for hole in self.holes.values() for name in hole.losses)
        return sorted({*self._damaged, *self._lost_manifests, *segments})

    def find_damaged_groups(self, groups: Iterable[int]) -> set[int]:
        """Return the shards of which a restore may need a lost file."""
        if self._lost_manifests:
            return set(groups)
        in_log = {
            group
            for hole in self.holes.values()
            if hole.losses
            for group in hole.groups or hole.ends
        }
        return in_log | self._find_groups_with_lost_chunks(self.manifests)

    def find_unrestorable_groups(self, groups: Iterable[int]) -> set[int]:
        """Return the shards whose current state cannot be restored without a new base backup."""
        if not self.manifests or max(self._lost_manifests, default="") > self.manifests[-1].name:
            return set(groups)
        found = self._find_groups_with_lost_chunks(self.manifests[-1:])
        newest = collect_positions(self.manifests[-1])
        for hole in self.holes.values():
            for group in hole.groups:
                if group not in newest or is_before(newest[group], get_position(hole.ends[group])):
                    found.add(group)
        return found & set(groups)

    def _find_groups_with_lost_chunks(self, manifests: list[BackupManifest]) -> set[int]:
        if not self._damaged:
            return set()
        return {
            shard.group
            for manifest in manifests
            for shard in manifest.shards
            if any(chunk.name in self._damaged for _, chunk in shard.iter_files())
        }

    def _survey_manifests(self, stored: set[str]) -> None:
        """Read the manifests and the catalog, and rewrite lost ones that are still in memory."""
        known = self.manifests
        self._read_manifests()
        rewritable = [
            each
            for each in known
            if each.name in self._lost_manifests
            and all(chunk.name in stored for chunk in each.chunks())
        ]
        if not rewritable and self._has_catalog():
            return
        with suppress(StoreBusyError), self._store.lock():
            self._read_manifests()  # A prune may have run before the lock was acquired.
            for each in rewritable:
                if each.name in self._lost_manifests:
                    self._store.confirm_lock()
                    self._store.put(each.name, each.encode())
                    log.warning("rewrote the lost manifest %s", each.name)
            self._read_manifests()
            record_backups(self._store, self._cluster_id, self.manifests)

    def _has_catalog(self) -> bool:
        try:
            read_catalog(self._store, self._cluster_id)
        except DamagedBackupError, NotStoredError:
            return False
        return True

    def _read_manifests(self) -> None:
        # A backup that is created or pruned meanwhile is in only one of the two catalogs.
        expected = load_catalog(self._store, self._cluster_id).backups.keys()
        self.manifests, damaged = list_intact_backups(self._store, self._cluster_id)
        catalog = load_catalog(self._store, self._cluster_id)
        missing = (expected & catalog.backups.keys()) - {each.id for each in self.manifests}
        prefix = format_backups_prefix(self._cluster_id)
        self._lost_manifests = sorted({*damaged, *(prefix + each for each in missing)})
        self._pruned_ms = catalog.pruned_ms

    def _iter_discontinuities(self) -> Iterable[str]:
        """Yield the segments whose names suggest that they do not continue their predecessors."""
        for number, name in enumerate(self._segments):
            # No segment of release 0.6.0 has a link, so a run of those is left to the pass.
            is_in_old_run = (
                number > 0 and not parse_link(name) and not parse_link(self._segments[number - 1])
            )
            if not is_in_old_run and not self._is_linked(number):
                yield name

    def _is_linked(self, number: int) -> bool:
        """Return whether the name of a segment shows that it continues an intact predecessor."""
        link = parse_link(self._segments[number])
        if number == 0 or link is None or not link.is_continuous:
            return False
        previous = self._segments[number - 1]
        return link.previous_ms == parse_segment_time_ms(previous) and previous not in self._damaged

    def _check_file(self, name: str) -> None:
        if name in self._chunks:
            kind, chunk = self._chunks[name]
            self._read_bytes += max(FILE_BYTES_MIN, chunk.size_bytes)
            self._record(name, find_damage(self._store, kind, chunk))
            return
        number = bisect_left(self._segments, name)
        segment = self._read_segment(name)
        self.holes.pop(name, None)
        if segment is None:
            # The next intact segment shows which entries are lost.
            following = self._segments[number + 1 : number + 2]
            if following and following[0] not in self.suspects:
                self.suspects.appendleft(following[0])
        elif not self._is_linked(number):
            hole = self._measure_hole(number, segment)
            if hole.groups or hole.lost:
                self.holes[name] = hole

    def _measure_hole(self, number: int, segment: pb.LogSegment) -> LogHole:
        """Compare the start of a segment with the end of the intact one before it."""
        name = self._segments[number]
        lost = []
        listed_ms = parse_segment_time_ms(self._segments[number - 1]) if number else self._pruned_ms
        link = parse_link(name)
        if link is not None and describe_missing_predecessor(name, listed_ms):
            lost.append(f"{format_log_prefix(self._cluster_id)}{link.previous_ms:015}-*")
        before_name = ""
        starts = self._find_base_positions(segment)
        for earlier in reversed(range(number)):
            candidate = self._segments[earlier]
            before = None if candidate in self._damaged else self._read_segment(candidate)
            if before is not None:
                before_name = candidate
                starts = {each.group: get_position(each) for each in before.shards}
                break
            lost.append(candidate)
        ends = {}
        for each in segment.shards:
            end = pb.ShardLog(
                group=each.group,
                last_index=each.last_index - len(each.entries),
                configuration_version=each.configuration_version,
            )
            if each.HasField("origin"):
                end.origin.CopyFrom(each.origin)
                first = ArchivePosition(each.origin.split_index + 1, 0, each.configuration_version)
                starts.setdefault(each.group, first)
            ends[each.group] = end
        hole = LogHole(before_name, name, starts, ends, tuple(lost))
        return replace(hole, has_unnamed_loss=not lost and self._proves_loss(hole))

    def _find_base_positions(self, segment: pb.LogSegment) -> dict[int, ArchivePosition]:
        """Return the backup positions that a segment continues if it is the first one.

        A backup that was taken after the start of the segment must not hide a hole before it.
        """
        starts: dict[int, ArchivePosition] = {}
        for positions in map(collect_positions, self.manifests):
            for shard in segment.shards:
                position = positions.get(shard.group)
                if position is None:
                    continue
                is_earlier = position.index <= shard.last_index - len(shard.entries)
                if is_earlier or shard.group not in starts:
                    starts[shard.group] = position
        return starts

    def _proves_loss(self, hole: LogHole) -> bool:
        """Return whether `backup verify` attributes a hole to a missing segment."""
        backups = [collect_positions(each) for each in self.manifests]
        for group in hole.groups:
            end = get_position(hole.ends[group])
            positions = [each[group] for each in backups if group in each]
            is_before_all_backups = all(
                group in each and not is_before(each[group], end) for each in backups
            )
            if is_before_all_backups:
                continue  # No restore needs these entries.
            ends_at_backup = any(each.index == end.index for each in positions)
            if is_gap_a_loss(
                hole.before_name, hole.after_name, self._pruned_ms, ends_at_backup=ends_at_backup
            ):
                return True
        return False

    def _read_segment(self, name: str) -> pb.LogSegment | None:
        self._read_bytes += max(FILE_BYTES_MIN, self._segment_sizes[name])
        try:
            segment = read_segment(self._store, name)
        except (DamagedBackupError, NotStoredError, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.EIO:
                raise
            self._record(name, str(error))
            return None
        self._record(name, "")
        return segment

    def _record(self, name: str, problem: str) -> None:
        if problem:
            self._damaged.add(name)
        else:
            self._damaged.discard(name)
