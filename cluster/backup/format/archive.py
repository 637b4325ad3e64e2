"""The archived Raft log in a backup store: its segments, and the head file that records how far
each shard is archived.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

import zstandard
from google.protobuf.message import DecodeError

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.clock_runs import REORDER_MS, ClockRun, join_runs, list_runs
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import format_head_name, format_log_prefix
from mailraft.cluster.backup.format.segment_name import SegmentLink, generate_segment_name
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import command_pb2, raft_pb2
from mailraft.node.common.interfaces import Entry
from mailraft.node.consensus.messages import DamagedEntryError, entries_from_wire
from mailraft.v1 import cluster_pb2

# A low level is enough, because message bodies are already compressed.
ZSTD_LEVEL = 1
SEGMENT_BYTES_MAX = 1 << 30  # The limit for decompression; segments are written far smaller.
# While no shard has new entries, the head file in a bucket is rewritten only this often, because a
# versioned bucket keeps every version of it.
IDLE_HEAD_S = 600.0
# A copy of the head file is written this often. It shows how far the archive reached if the head
# file is lost together with the last segments.
HEAD_COPY_S = 60.0


@dataclass(frozen=True, slots=True)
class ArchivePosition:
    """How far a shard is archived: the entries up to `index` include every write that was
    acknowledged before `time_ms`.
    """

    index: int
    time_ms: int = 0  # 0 if unknown.
    configuration_version: int = 0  # The shard's membership version at `index`; 0 if unknown.

    @property
    def history(self) -> int:
        """The history number of this position: the count of earlier forced recoveries."""
        return compute_history(self.index, self.configuration_version)


@dataclass(slots=True)
class LogArchive:
    """Appends to the archived log of one cluster. Only one process may do so at a time."""

    store: BackupStore
    cluster_id: str
    positions: dict[int, ArchivePosition] = field(default_factory=dict)
    origins: dict[int, cluster_pb2.ShardOrigin] = field(default_factory=dict)  # By child.
    _last_name: str = ""
    _segment_positions: dict[int, ArchivePosition] = field(default_factory=dict)  # In the last one.
    _last_runs: dict[int, list[ClockRun]] = field(default_factory=dict)  # In the last segment.
    _has_lost_end: bool = False  # The head file is ahead of the last segment.
    _head_due_s: float = -math.inf
    _copy_due_s: float = -math.inf

    @property
    def last_name(self) -> str:
        """The name of the newest segment, or "" if there is none."""
        return self._last_name

    def open(self) -> None:
        """Load the archive position of each shard from the files that are readable.

        The last segment is read too, because a crash may have prevented the head file from being
        updated.
        """
        self.positions = load_head(self.store, self.cluster_id)
        names = list_segment_names(self.store, self.cluster_id)
        self._last_name = names[-1] if names else ""
        self._segment_positions = {}
        for name in reversed(names):
            with suppress(DamagedBackupError, NotStoredError):
                self._adopt(read_segment(self.store, name))
                break
        self._has_lost_end = any(
            group not in self._segment_positions
            or position.index > self._segment_positions[group].index
            for group, position in self.positions.items()
        )

    def _adopt(self, segment: pb.LogSegment) -> None:
        for shard in segment.shards:
            if shard.HasField("origin"):
                self.origins[shard.group] = shard.origin
            self._last_runs[shard.group] = list_runs(shard)
            stored = get_position(shard)
            self._segment_positions[shard.group] = stored
            head_position = self.positions.get(shard.group)
            # The head file does not record the history. If the shard has several, trust the
            # segment, because archiving entries twice is harmless.
            later = (
                head_position is not None
                and head_position.index > stored.index
                and not stored.history
            )
            if head_position is not None and (later or head_position.index == stored.index):
                version = stored.configuration_version
                stored = replace(head_position, configuration_version=version)
            self.positions[shard.group] = stored

    def add(
        self,
        entries: Mapping[int, list[raft_pb2.LogEntry]],
        positions: Mapping[int, ArchivePosition],
        *,
        force_segment: bool = False,
        force_head: bool = False,
    ) -> int:
        """Write the entries as one segment, update the head file, and return the segment's size.

        With `force_segment`, a segment is written even without entries, to preserve positions and
        times that the next head file may overwrite. With `force_head`, the head file is written
        even if only its times have changed.
        """
        if any(self._steps_back(key, entries.get(key, []), new) for key, new in positions.items()):
            # Only the head file shows how far the clock of an idle shard had advanced.
            self.add({}, {}, force_segment=True)
            force_segment = True
        self.positions |= positions
        stored = 0
        is_continuous = self._is_continuous(entries)
        if any(entries.values()) or force_segment or not is_continuous:
            segment = pb.LogSegment(
                shards=[
                    pb.ShardLog(
                        group=group,
                        entries=entries.get(group, ()),
                        last_index=position.index,
                        configuration_version=position.configuration_version,
                        time_ms=position.time_ms,
                        origin=self.origins.get(group),
                    )
                    for group, position in sorted(self.positions.items())
                ]
            )
            runs = {each.group: list_runs(each) for each in segment.shards}
            is_continuous = is_continuous and not self._has_clock_jump(runs)
            sealed = encode_segment(segment)
            name = self._generate_segment_name(len(sealed), is_continuous=is_continuous)
            self.store.put(name, sealed)
            self._last_name = name
            self._last_runs = runs
            self._segment_positions = dict(self.positions)
            self._has_lost_end = False
            stored = len(sealed)
        if stored or force_head or not self.store.is_remote or time.monotonic() >= self._head_due_s:
            self._write_head(force_copy=force_head)
        return stored

    def _is_continuous(self, entries: Mapping[int, list[raft_pb2.LogEntry]]) -> bool:
        """Return whether the entries lead from the last segment to the current positions.

        A rewind of a clock counts as a break, so that a restore finds it without reading ahead.
        """
        if any(any(iter_rewinds(each)) for each in entries.values()):
            return False
        before = {key: (each.history, each.index) for key, each in self._segment_positions.items()}
        return before == {
            group: (each.history, each.index - len(entries.get(group, ())))
            for group, each in self.positions.items()
        }

    def _steps_back(
        self, group: int, entries: list[raft_pb2.LogEntry], position: ArchivePosition
    ) -> bool:
        """Return whether new entries or their position are dated before the archived position."""
        runs = list_runs(pb.ShardLog(entries=entries[:1], time_ms=position.time_ms))
        archived_ms = self.positions[group].time_ms if group in self.positions else 0
        return bool(runs) and runs[0].first_ms < archived_ms - REORDER_MS

    def _has_clock_jump(self, runs: Mapping[int, list[ClockRun]]) -> bool:
        """Return whether a new segment has a jump, which counts as a break like a rewind."""
        return any(
            len(join_runs(self._last_runs.get(group, [])[-1:] + added)) > 1
            for group, added in runs.items()
        )

    def _write_head(self, *, force_copy: bool) -> None:
        sealed = encode_head(self.positions)
        self.store.put(format_head_name(self.cluster_id), sealed)
        self._head_due_s = time.monotonic() + IDLE_HEAD_S
        if force_copy or time.monotonic() >= self._copy_due_s:
            self.store.put(format_head_copy_name(self.cluster_id), sealed)
            self._copy_due_s = time.monotonic() + HEAD_COPY_S

    def _generate_segment_name(self, size_bytes: int, *, is_continuous: bool) -> str:
        """Return a segment name that sorts after the last one, even if the clock was set back."""
        last_ms = parse_segment_time_ms(self._last_name) if self._last_name else 0
        # A lost end can be rewritten only if a name is left for it before this one.
        step_ms = 2 if self._has_lost_end else 1
        time_ms = max(time.time_ns() // 1_000_000, last_ms + step_ms)
        # A link would make the gap that lost segments have left look like an intended one.
        is_linked = is_continuous or not self._has_lost_end
        link = SegmentLink(last_ms, size_bytes, is_continuous) if is_linked else None
        return generate_segment_name(format_log_prefix(self.cluster_id), time_ms, link)


def format_head_copy_name(cluster_id: str) -> str:
    return f"{format_head_name(cluster_id)}-copy"


def encode_head(positions: Mapping[int, ArchivePosition]) -> bytes:
    head = {str(group): [each.index, each.time_ms] for group, each in positions.items()}
    return seal(BackupFileKind.HEAD, json.dumps(head).encode())


def read_head(store: BackupStore, cluster_id: str) -> dict[int, ArchivePosition]:
    """Return how far each shard is archived, or {} if nothing is. Raises DamagedBackupError."""
    with suppress(NotStoredError):
        return read_head_file(store, format_head_name(cluster_id))
    return {}


def load_head(store: BackupStore, cluster_id: str) -> dict[int, ArchivePosition]:
    """Return the positions in the head file, or else in its copy, or {} if both are lost."""
    for name in (format_head_name(cluster_id), format_head_copy_name(cluster_id)):
        with suppress(DamagedBackupError, NotStoredError):
            return read_head_file(store, name)
    return {}


def read_head_file(store: BackupStore, name: str) -> dict[int, ArchivePosition]:
    """Read the head file or its copy. Raises DamagedBackupError or NotStoredError."""
    stored = json.loads(unseal(BackupFileKind.HEAD, name, store.get(name)))
    return {
        int(group): ArchivePosition(index, time_ms) for group, (index, time_ms) in stored.items()
    }


def list_segment_names(store: BackupStore, cluster_id: str) -> list[str]:
    """Return the names of a cluster's log segments in the order in which they were archived."""
    return [name for name, _ in store.list(format_log_prefix(cluster_id))]


def encode_segment(segment: pb.LogSegment) -> bytes:
    compressed = zstandard.compress(segment.SerializeToString(), ZSTD_LEVEL)
    has_splits = any(each.HasField("origin") for each in segment.shards)
    return seal(BackupFileKind.SEGMENT, compressed, has_splits=has_splits)


def read_segment(store: BackupStore, name: str) -> pb.LogSegment:
    """Read, verify and decode a log segment. Raises DamagedBackupError or NotStoredError."""
    compressed = unseal(BackupFileKind.SEGMENT, name, store.get(name))
    try:
        return pb.LogSegment.FromString(
            zstandard.decompress(compressed, max_output_size=SEGMENT_BYTES_MAX)
        )
    except (zstandard.ZstdError, DecodeError) as error:
        raise DamagedBackupError(f"{name}: {error}") from error


def iter_segments(store: BackupStore, names: Iterable[str]) -> Iterator[tuple[str, pb.LogSegment]]:
    """Yield each name with its segment. Raises DamagedBackupError or NotStoredError."""
    return read_ahead(store, lambda name: (name, read_segment(store, name)), names)


def iter_segments_or_damage(
    store: BackupStore, names: Iterable[str]
) -> Iterator[tuple[str, pb.LogSegment | str]]:
    """Yield each name with its segment, or with a description of its damage."""

    def read(name: str) -> tuple[str, pb.LogSegment | str]:
        try:
            return name, read_segment(store, name)
        except (DamagedBackupError, NotStoredError) as error:
            return name, str(error)

    return read_ahead(store, read, names)


def iter_rewinds(entries: Iterable[raft_pb2.LogEntry]) -> Iterator[tuple[int, int]]:
    """Yield the log index and the time of each command that sets a shard's clock back."""
    for entry in entries:
        if entry.kind == raft_pb2.ENTRY_KIND_COMMAND:
            for command in command_pb2.CommandBatch.FromString(entry.payload).commands:
                if command.adjust_clock.rewind_from_ms > command.time_ms:
                    yield entry.index, command.time_ms


def get_position(shard: pb.ShardLog) -> ArchivePosition:
    """Return the position up to which a segment archives one shard."""
    return ArchivePosition(shard.last_index, shard.time_ms, shard.configuration_version)


def parse_segment_time_ms(name: str) -> int:
    """Return the time in Unix milliseconds at which a segment was written, from its name."""
    return int(name.rpartition("/")[2].split("-")[0])


def verify_entries(name: str, shard: pb.ShardLog) -> list[Entry]:
    """Decode a shard's entries from the segment `name`, checking their checksums and that none is
    missing. Raises DamagedBackupError.
    """
    try:
        entries = entries_from_wire(shard.entries)
    except DamagedEntryError as error:
        raise DamagedBackupError(f"{name}, shard {shard.group}: {error}") from error
    indexes = [entry.index for entry in entries]
    if indexes and indexes != list(range(indexes[0], shard.last_index + 1)):
        raise DamagedBackupError(f"{name}, shard {shard.group}: entries are missing")
    return entries
