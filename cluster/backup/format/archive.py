"""The archived Raft log in a backup store: its segments, and the head file that records how far
each shard is archived.
"""

from __future__ import annotations

import json
import math
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

import zstandard
from google.protobuf.message import DecodeError

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError, seal, unseal
from mailraft.cluster.backup.format.history import compute_history
from mailraft.cluster.backup.format.manifest import format_head_name, format_log_prefix
from mailraft.cluster.backup.format.store import BackupStore
from mailraft.internal.v1 import backup_service_pb2 as pb
from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import Entry
from mailraft.node.consensus.messages import DamagedEntryError, entries_from_wire
from mailraft.v1 import cluster_pb2

# A low level is enough, because message bodies are already compressed.
ZSTD_LEVEL = 1
SEGMENT_BYTES_MAX = 1 << 30  # The limit for decompression; segments are written far smaller.
# While no shard has new entries, the head file in a bucket is rewritten only this often, because a
# versioned bucket keeps every version of it.
IDLE_HEAD_S = 600.0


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
    # Each shard's history in the last segment.
    _histories: dict[int, int] = field(default_factory=dict)
    _head_due_s: float = -math.inf

    def open(self) -> None:
        """Load the archive position of each shard.

        The last segment is read too, because a crash may have prevented the head file from being
        updated.
        """
        self.positions = read_head(self.store, self.cluster_id)
        names = list_segment_names(self.store, self.cluster_id)
        if names:
            self._last_name = names[-1]
            for shard in read_segment(self.store, names[-1]).shards:
                if shard.HasField("origin"):
                    self.origins[shard.group] = shard.origin
                stored = get_position(shard)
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
                self._histories[shard.group] = stored.history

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
        self.positions |= positions
        stored = 0
        histories = {group: each.history for group, each in self.positions.items()}
        if any(entries.values()) or force_segment or histories != self._histories:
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
            compressed = zstandard.compress(segment.SerializeToString(), ZSTD_LEVEL)
            sealed = seal(BackupFileKind.SEGMENT, compressed, has_splits=bool(self.origins))
            self._last_name = self._generate_segment_name()
            self.store.put(self._last_name, sealed)
            self._histories = histories
            stored = len(sealed)
        if stored or force_head or not self.store.is_remote or time.monotonic() >= self._head_due_s:
            self._write_head()
        return stored

    def _write_head(self) -> None:
        head = {str(group): [each.index, each.time_ms] for group, each in self.positions.items()}
        self.store.put(
            format_head_name(self.cluster_id), seal(BackupFileKind.HEAD, json.dumps(head).encode())
        )
        self._head_due_s = time.monotonic() + IDLE_HEAD_S

    def _generate_segment_name(self) -> str:
        """Return a segment name that sorts after the last one, even if the clock was set back."""
        prefix = format_log_prefix(self.cluster_id)
        last_ms = parse_segment_time_ms(self._last_name) if self._last_name else 0
        time_ms = max(time.time_ns() // 1_000_000, last_ms + 1)
        return f"{prefix}{time_ms:015}-{secrets.token_hex(4)}"


def read_head(store: BackupStore, cluster_id: str) -> dict[int, ArchivePosition]:
    """Return how far each shard is archived, or {} if nothing is. Raises DamagedBackupError."""
    name = format_head_name(cluster_id)
    if not store.has(name):
        return {}
    stored = json.loads(unseal(BackupFileKind.HEAD, name, store.get(name)))
    return {
        int(group): ArchivePosition(index, time_ms) for group, (index, time_ms) in stored.items()
    }


def list_segment_names(store: BackupStore, cluster_id: str) -> list[str]:
    """Return the names of a cluster's log segments in the order in which they were archived."""
    return [name for name, _ in store.list(format_log_prefix(cluster_id))]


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
