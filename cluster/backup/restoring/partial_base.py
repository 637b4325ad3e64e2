"""Loads only those parts of a shard's backup into a temporary engine that a restore uses.

The chunks of the state are in key order, so a binary search finds a row without an index, in the
backups of every release. A chunk is loaded before any of its keys is read or written. The state
machine therefore sees the same rows as in a complete copy, and reaches the same digest.
The search passes over damaged chunks, so they affect only the keys that they may contain.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence

from mailraft.cluster.backup.concurrency import READ_AHEAD
from mailraft.cluster.backup.format.chunks import (
    ChunkDamage,
    Row,
    decode_rows,
    iter_chunks_or_damage,
)
from mailraft.cluster.backup.format.envelope import BackupFileKind, DamagedBackupError
from mailraft.cluster.backup.format.manifest import BackupChunk, ShardBackup
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.common.temporary_files import TemporarySpace
from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import Delete, DeleteRange, Effects, Put
from mailraft.node.engine import keys, records
from mailraft.node.engine.snapshot import build_pack
from mailraft.node.engine.store import NodeStore

# Up to this many chunks are always requested one by one.
SINGLE_READS_MIN = 256


class PartialBase:
    """Implements interfaces.View for an engine into which a base backup is loaded on demand.

    Every method can read from the backup store, and raise DamagedBackupError or NotStoredError.
    """

    def __init__(
        self,
        engine: NodeStore,
        store: BackupStore,
        base: ShardBackup,
        on_progress: Callable[[int], None],
        space: TemporarySpace,
    ) -> None:
        self._engine, self._store, self._base, self._on_progress = engine, store, base, on_progress
        self._space = space
        self._view = engine.view(base.group)
        self._numbers = list(range(len(base.state)))  # Damaged chunks are removed.
        self._damage: dict[int, ChunkDamage] = {}
        self.lost_bodies: dict[BackupChunk, str] = {}  # A description of each damaged chunk.
        self.absent = set[tuple[int, int]]()  # `load_bodies` has not found these.
        self._last_keys: dict[int, bytes] = {}
        self._first_keys: dict[int, bytes] = {}  # By the number of each chunk that is loaded.
        self._single_reads = 0
        expected = records.AppliedPosition(*engine.applied(base.group))
        if records.decode_applied(self.get(keys.SHARD_RECORD) or b"") != expected:
            raise DamagedBackupError(
                f"the backup of shard {base.group} does not contain {expected}"
            )

    def get(self, key: bytes) -> bytes | None:
        self._find_chunk(key)
        return self._view.get(key)

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(key) for key in row_keys]

    def scan(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[Row]:
        """Yield rows chunk by chunk, because most callers need only the first few of a range."""
        numbers = self._find_chunks(start, end)
        for number in reversed(numbers) if reverse else numbers:
            low = start if number == numbers[0] else self._load_chunk(number)
            high = end if number == numbers[-1] else self._load_chunk(number + 1)
            yield from self._view.scan(low, high, reverse=reverse)

    def load_range(self, start: bytes, end: bytes) -> None:
        numbers = self._find_chunks(start, end)
        self._load_chunks(numbers)
        for number in numbers:
            self._check_intact(number)

    def prepare_write(self, effects: Effects) -> None:
        """Load the chunks that `effects` will change, because loading them later would undo it."""
        for effect in effects:
            if isinstance(effect, Put | Delete):
                self._find_chunk(effect.key)
            elif isinstance(effect, DeleteRange):
                self.load_range(effect.start, effect.end)

    def load_bodies(self, positions: Iterable[tuple[int, int]]) -> None:
        """Load those of the bodies at the given indexes and ordinals that the backup contains.

        Raises TemporarySpaceError before it reads any, if they would not fit.
        """
        chunks = self._base.body_chunks
        wanted = defaultdict[BackupChunk, set[tuple[int, int]]](set)
        for index, ordinal in positions:
            if self._engine.body(self._base.group, index, ordinal) is not None:
                continue  # The log has delivered or recalled this body.
            self.absent.add((index, ordinal))
            number = bisect_right(chunks, index, key=lambda each: each.first_index) - 1
            if number >= 0 and index <= chunks[number].last_index:
                wanted[chunks[number]].add((index, ordinal))
        size_bytes = sum(self._measure_body(*body) for each in wanted.values() for body in each)
        self._space.require(size_bytes, "the temporary copy of the messages")
        for chunk, rows in zip(
            wanted, self._read(BackupFileKind.BODIES, list(wanted)), strict=True
        ):
            if isinstance(rows, Exception):
                self.lost_bodies[chunk] = str(rows)
                continue
            kept = [row for row in rows if keys.relative_body_position(row[0]) in wanted[chunk]]
            self._engine.load_rows(self._base.group, keys.BODY, kept)
            self.absent.difference_update(keys.relative_body_position(key) for key, _ in kept)

    def _measure_body(self, index: int, ordinal: int) -> int:
        """Return the stored size of a body, or 0 if its record has not been loaded."""
        blob = record_pb2.BlobRecord.FromString(self._view.get(keys.blob(index, ordinal)) or b"")
        # The record of a first part has the size of all parts.
        return blob.parts[0].stored_bytes if blob.parts else blob.stored_bytes

    def _find_chunks(self, start: bytes, end: bytes) -> range:
        return range(self._find_chunk(start), self._find_chunk(end) + 1)

    def _find_chunk(self, key: bytes) -> int:
        """Return the number of the chunk to which a key belongs. The search always loads it."""
        number = self._search_intact(key)
        if number is None:
            self._check_intact(0)
            return 0
        if key > self._last_keys[number]:
            self._check_intact(number + 1)
        return number

    def _search_intact(self, key: bytes) -> int | None:
        """Return the last intact chunk that begins at or before a key, if there is one."""
        while True:
            # Finding a damaged chunk replaces the list, and the search then starts again.
            numbers = self._numbers
            try:
                position = bisect_right(numbers, key, key=self._load_chunk)
            except DamagedBackupError, NotStoredError:
                if numbers is self._numbers:
                    raise
            else:
                return numbers[position - 1] if position else None

    def _check_intact(self, number: int) -> None:
        if number in self._damage:
            raise self._damage[number]

    def _load_chunk(self, number: int) -> bytes:
        """Load a chunk of the state unless it is loaded already, and return its first key."""
        if number not in self._first_keys:
            self._single_reads += 1
            # A long log can touch most chunks, and concurrent requests then read them faster.
            reads_max = max(SINGLE_READS_MIN, len(self._numbers) // READ_AHEAD)
            loads_all = self._store.is_remote and self._single_reads > reads_max
            self._load_chunks(self._numbers if loads_all else [number])
        self._check_intact(number)
        return self._first_keys[number]

    def _load_chunks(self, numbers: Iterable[int]) -> None:
        missing = [each for each in numbers if each not in self._first_keys]
        chunks = [self._base.state[each] for each in missing]
        for number, rows in zip(missing, self._read(BackupFileKind.STATE, chunks), strict=True):
            if isinstance(rows, Exception):
                self._damage[number] = rows
                self._numbers = [each for each in self._numbers if each != number]
                continue
            self._engine.load_rows(self._base.group, keys.STATE, rows)
            self._first_keys[number] = rows[0][0]
            self._last_keys[number] = rows[-1][0]

    def _read(
        self, kind: BackupFileKind, chunks: Sequence[BackupChunk]
    ) -> Iterator[list[Row] | ChunkDamage]:
        for chunk, data in iter_chunks_or_damage(self._store, kind, chunks):
            self._on_progress(chunk.size_bytes)
            if isinstance(data, Exception):
                yield data
            else:
                yield decode_rows(chunk.name, build_pack(0, 0, chunk.rows, data))
