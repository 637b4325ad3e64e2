"""Finds out which rows of the body chunks in a store are used by any of its backups.

The blob records in the state of a backup list its bodies with their sizes, so no body is read.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from mailraft.cluster.backup.format.chunks import Row, decode_rows, iter_chunks_or_damage
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupChunk, ShardBackup
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.engine.snapshot import STATE_FAMILY, build_pack, encode_row

_BODY_KEY = keys.blob(0, 0).removeprefix(keys.BLOBS[0])
_ROW_OVERHEAD_BYTES = len(encode_row(_BODY_KEY, b""))
# This is the key of a body and its stored size. A tuple would take eight times the memory.
_USED_BODY = struct.Struct(f">{len(_BODY_KEY)}sI")


@dataclass(slots=True)
class ChunkUsage:
    """The bodies of one chunk to which at least one backup refers."""

    chunk: BackupChunk
    is_pinned: bool = False  # All rows must stay, whichever of them are known to be used.
    _packed: bytes = b""

    def add(self, sizes: dict[bytes, int]) -> None:
        """Add bodies, which are given as their stored sizes by key."""
        merged = self.collect_sizes() | sizes
        self._packed = b"".join(_USED_BODY.pack(*each) for each in merged.items())

    def collect_sizes(self) -> dict[bytes, int]:
        """Return the stored size of each used body, by key."""
        return dict(_USED_BODY.iter_unpack(self._packed))

    @property
    def has_unused_rows(self) -> bool:
        return not self.is_pinned and len(self._packed) // _USED_BODY.size < self.chunk.rows

    def measure_unused_bytes(self) -> int:
        if not self.has_unused_rows:
            return 0
        used_bytes = sum(_ROW_OVERHEAD_BYTES + each for each in self.collect_sizes().values())
        return max(0, self.chunk.size_bytes - used_bytes)


class BodyUsage:
    """The usage of each body chunk of the backups that have been added."""

    def __init__(self, store: BackupStore) -> None:
        self._store = store
        self.chunks: dict[str, ChunkUsage] = {}  # By name.
        self.problems: list[str] = []
        self._omitted = set[tuple[bytes, int]]()

    def add(self, backup_id: str, shard: ShardBackup) -> None:
        """Read the blob records of a shard's backup. If that fails, all its chunks are kept."""
        try:
            self._add_shard(shard)
        except (DamagedBackupError, NotStoredError) as error:
            self.problems.append(f"shard {shard.group} of {backup_id}: {error}")
            self.pin(shard)

    def pin(self, shard: ShardBackup) -> None:
        """Keep all rows in the chunks of a shard's backup."""
        for chunk in shard.body_chunks:
            self._track(chunk).is_pinned = True

    def select_used(self, chunk: BackupChunk, rows: Iterable[Row]) -> list[Row]:
        """Return those rows of a chunk that must stay in the store."""
        used = self.chunks[chunk.name].collect_sizes()
        # After a split, an unused row may be the last copy of a body that the other side omits.
        return [
            (key, body) for key, body in rows if key in used or (key, len(body)) in self._omitted
        ]

    def transfer(self, replacements: Mapping[str, BackupChunk]) -> None:
        """Move the usage of the named chunks to their replacements.

        If names are hashes, a replacement may be a chunk that other backups use already.
        """
        replaced = {name: self.chunks.pop(name) for name in replacements}
        for name, new in replacements.items():
            if new.rows:
                self._track(new).add(replaced[name].collect_sizes())

    def _track(self, chunk: BackupChunk) -> ChunkUsage:
        return self.chunks.setdefault(chunk.name, ChunkUsage(chunk))

    def _add_shard(self, shard: ShardBackup) -> None:
        chunks = shard.body_chunks
        if not shard.omitted and sum(each.rows for each in chunks) == shard.bodies:
            self.pin(shard)  # Each row is used, so the records need not be read.
            return
        for chunk in chunks:
            self._track(chunk)
        omitted = set(shard.omitted)
        first_indexes = [each.first_index for each in chunks]
        pending = defaultdict[int, dict[bytes, int]](dict)  # By the number of the chunk.
        for key, size_bytes in self._iter_bodies(shard):
            index, ordinal = keys.relative_body_position(key)
            number = bisect_right(first_indexes, index) - 1
            if (index, ordinal) in omitted:
                self._omitted.add((key, size_bytes))
            elif number >= 0 and index <= chunks[number].last_index:
                if number not in pending:
                    self._flush(shard, pending)
                pending[number][key] = size_bytes
        self._flush(shard, pending)

    def _flush(self, shard: ShardBackup, pending: dict[int, dict[bytes, int]]) -> None:
        for number, sizes in pending.items():
            self._track(shard.body_chunks[number]).add(sizes)
        pending.clear()

    def _iter_bodies(self, shard: ShardBackup) -> Iterator[tuple[bytes, int]]:
        """Yield the key and the stored size of each body to which a shard's backup refers."""
        count = 0
        for key, value in self._iter_blob_rows(shard):
            blob = record_pb2.BlobRecord.FromString(value)
            # The record of a first part has the size of all parts.
            size_bytes = blob.parts[0].stored_bytes if blob.parts else blob.stored_bytes
            yield key.removeprefix(keys.BLOBS[0]), size_bytes
            count += 1
        if count != shard.bodies:
            raise DamagedBackupError(f"it has {count} bodies, but its manifest says {shard.bodies}")

    def _iter_blob_rows(self, shard: ShardBackup) -> Iterator[Row]:
        start, end = keys.BLOBS
        first = bisect_right(shard.state, start, key=self._read_first_key) - 1
        for key, value in self._iter_state_rows(shard.state[max(0, first) :]):
            if key >= end:
                return
            if key >= start:
                yield key, value

    def _read_first_key(self, chunk: BackupChunk) -> bytes:
        key, _ = next(self._iter_state_rows((chunk,)))
        return key

    def _iter_state_rows(self, chunks: tuple[BackupChunk, ...]) -> Iterator[Row]:
        for chunk, data in iter_chunks_or_damage(self._store, BackupFileKind.STATE, chunks):
            if isinstance(data, Exception):
                raise data
            yield from decode_rows(chunk.name, build_pack(0, STATE_FAMILY, chunk.rows, data))
