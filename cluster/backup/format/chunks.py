"""Splits the rows of a shard into chunk files, and reads them back.

State rows are split at boundaries chosen by a hash of the key, so that an unchanged range of rows
produces the same chunk in the next backup. Body rows are split by size, because they are reused by
log position instead.
"""

from __future__ import annotations

import hashlib
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import google_crc32c
import zstandard

from mailraft.cluster.backup.concurrency import read_ahead
from mailraft.cluster.backup.format.envelope import (
    BackupFileKind,
    DamagedBackupError,
    NewerBackupError,
    seal,
    unseal,
)
from mailraft.cluster.backup.format.manifest import BackupChunk, ShardBackup, generate_chunk_file
from mailraft.cluster.backup.format.replacements import load_replacements
from mailraft.cluster.backup.format.store import BackupStore, NotStoredError
from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.engine.records import AppliedPosition
from mailraft.node.engine.snapshot import (
    BODY_FAMILY,
    STATE_FAMILY,
    SnapshotDamagedError,
    SnapshotPack,
    build_pack,
    decode_pack,
    encode_row,
)
from mailraft.node.mailstore.splits import ownership
from mailraft.wire import bodies
from mailraft.wire.bodies import ZSTD_LEVEL

CHUNK_BYTES_MIN = 64 * 1024
CHUNK_BYTES_MAX = 4 * 1024 * 1024
# On average one key in this many ends a state chunk, once the chunk has its minimum size.
CUT_ONE_IN = 256

Row = tuple[bytes, bytes]
ChunkDamage = DamagedBackupError | NotStoredError


def parse_slot(key: bytes) -> int:
    """Return the slot of one of an account's rows."""
    return int.from_bytes(key[: keys.U16.size])


class _RequiredBodies:
    """Matches the bodies of a shard with the references to them. Both arrive in key order."""

    def __init__(self) -> None:
        # A set of tuples would take ten times the memory.
        self._indexes = array("Q")
        self._ordinals = array("I")
        self._next = 0
        self._skipped: list[tuple[int, int]] = []

    def add(self, index: int, ordinal: int) -> None:
        self._indexes.append(index)
        self._ordinals.append(ordinal)

    def receive(self, index: int, ordinal: int) -> None:
        while self._next < len(self._indexes):
            expected = (self._indexes[self._next], self._ordinals[self._next])
            if expected > (index, ordinal):
                return
            self._next += 1
            if expected != (index, ordinal):
                self._skipped.append(expected)

    def list_missing(self) -> list[tuple[int, int]]:
        rest = zip(self._indexes[self._next :], self._ordinals[self._next :], strict=True)
        return [*self._skipped, *rest]


class ShardWriter:
    """Receives a shard's rows in key order and writes the chunks that the store does not have
    yet. Only the accounts and messages in `slots` are counted.

    The caller must have read the body chunks of the parent, and name those that failed in
    `damaged`. It must supply their bodies again, and may supply those of intact chunks. A body
    that the parent omits is added if it is supplied.
    """

    def __init__(
        self,
        store: BackupStore,
        group: int,
        applied: AppliedPosition,
        parent: ShardBackup | None,
        manifest_name: str = "",
        slots: Container[int] = ownership.ALL_SLOTS,
        damaged: Container[str] = (),
    ) -> None:
        self._damaged = damaged
        self._required = _RequiredBodies()
        self._parent_omitted = frozenset(parent.omitted if parent is not None else ())
        # The buffered bodies lie in this chunk of the parent, or else after that many of them.
        self._replaced: BackupChunk | None = None
        self._preceding_chunks = 0
        self._carried = deque[Row]()  # The rows of that chunk that its replacement still lacks.
        self._rewritten = set[BackupChunk]()
        self._manifest_name, self._slots = manifest_name, slots
        self._parent_state = {each.sha256: each for each in parent.state} if parent else {}
        self._store, self._group, self._applied = store, group, applied
        self._parents = parent.body_chunks if parent is not None else ()
        self._parent_first_indexes = [chunk.first_index for chunk in self._parents]
        self._live = set[BackupChunk]()
        self._state: list[BackupChunk] = []
        self._bodies: list[BackupChunk] = []
        self._clock_ms = self._accounts = self._messages = self._live_bodies = 0
        self._kind = BackupFileKind.STATE
        self._rows: list[bytes] = []
        self._size_bytes = self._first_index = self._last_index = 0
        self.new_bytes = 0

    def add(self, family: int, key: bytes, value: bytes) -> None:
        """Add the next row to the backup. The key must lack the prefix that identifies the
        replica's group and state generation.
        """
        if family == BODY_FAMILY:
            index, ordinal = keys.relative_body_position(key)
            # A corrupt body counts as missing, so that later backups ask for it again.
            if self._needs_body(index, ordinal) and bodies.is_intact(value):
                self._required.receive(index, ordinal)
                self._move_to(index)
                while self._carried and self._carried[0][0] < key:
                    self._append_body(*self._carried.popleft())
                self._append_body(key, value)
        else:
            self._count(key, value)
            self._append(key, value)
            is_cut = google_crc32c.value(key) % CUT_ONE_IN == 0
            if self._size_bytes >= (CHUNK_BYTES_MIN if is_cut else CHUNK_BYTES_MAX):
                self._flush_chunk()

    def add_rows(self, family: int, rows: list[Row]) -> None:
        for key, value in rows:
            self.add(family, key, value)

    def finish(self) -> ShardBackup:
        """Write the last chunk and return the shard's part of the manifest."""
        self._flush_with_carried()
        reused = [each for each in self._live - self._rewritten if each.name not in self._damaged]
        body_chunks = sorted([*reused, *self._bodies], key=lambda each: each.first_index)
        return ShardBackup(
            group=self._group,
            index=self._applied.index,
            term=self._applied.term,
            digest=self._applied.digest.hex(),
            clock_ms=self._clock_ms,
            accounts=self._accounts,
            messages=self._messages,
            bodies=self._live_bodies,
            state=tuple(self._state),
            body_chunks=tuple(body_chunks),
            omitted=tuple(self._required.list_missing()),
        )

    @property
    def missing_bodies(self) -> list[tuple[int, int]]:
        """The referenced bodies that were not supplied, except those that the parent omits too."""
        return [each for each in self._required.list_missing() if each not in self._parent_omitted]

    def _find_parent_chunk(self, index: int) -> BackupChunk | None:
        position = bisect_right(self._parent_first_indexes, index) - 1
        if position >= 0 and index <= self._parents[position].last_index:
            return self._parents[position]
        return None

    def _needs_body(self, index: int, ordinal: int) -> bool:
        chunk = self._find_parent_chunk(index)
        if chunk is None or chunk.name in self._damaged:
            return True
        return (index, ordinal) in self._parent_omitted

    def _move_to(self, index: int) -> None:
        """Begin a new chunk if the current one would otherwise overlap a chunk of the parent."""
        replaced = self._find_parent_chunk(index)
        preceding_chunks = bisect_right(self._parent_first_indexes, index)
        is_same_place = (replaced, preceding_chunks) == (self._replaced, self._preceding_chunks)
        if is_same_place and self._kind is BackupFileKind.BODIES:
            return
        self._flush_with_carried()
        self._kind = BackupFileKind.BODIES
        self._replaced = replaced
        self._preceding_chunks = preceding_chunks
        if replaced is not None and replaced.name not in self._damaged:
            self._carried.extend(read_body_rows(self._store, replaced))
            self._rewritten.add(replaced)

    def _append_body(self, key: bytes, value: bytes) -> None:
        index, _ = keys.relative_body_position(key)
        # All bodies of one log entry go into the same chunk, so that chunks have disjoint index
        # ranges.
        if self._size_bytes >= CHUNK_BYTES_MAX and index != self._last_index:
            self._flush_chunk()
        if not self._rows:
            self._first_index = index
        self._last_index = index
        self._append(key, value)

    def _flush_with_carried(self) -> None:
        while self._carried:
            self._append_body(*self._carried.popleft())
        self._flush_chunk()

    def _count(self, key: bytes, value: bytes) -> None:
        self._accounts += keys.is_account_record(key) and parse_slot(key) in self._slots
        self._messages += keys.is_message_record(key) and parse_slot(key) in self._slots
        if keys.is_blob(key):
            self._live_bodies += 1
            index, ordinal = keys.parse_blob(key)
            if self._needs_body(index, ordinal):
                self._required.add(index, ordinal)
            elif (chunk := self._find_parent_chunk(index)) is not None:
                self._live.add(chunk)
        elif key == keys.SHARD_CLOCK:
            self._clock_ms = record_pb2.ClockRecord.FromString(value).clock_ms

    def _append(self, key: bytes, value: bytes) -> None:
        row = encode_row(key, value)
        self._rows.append(row)
        self._size_bytes += len(row)

    def _flush_chunk(self) -> None:
        """Write the buffered rows as a chunk, if there are any."""
        if not self._rows:
            return
        rows = b"".join(self._rows)
        digest = hashlib.sha256(rows).hexdigest()
        chunk = BackupChunk(digest, len(self._rows), len(rows), self._first_index, self._last_index)
        # Only the parent's chunks are safe from a concurrent prune.
        earlier = self._replaced or self._parent_state.get(digest)
        if earlier is not None and earlier.sha256 == digest:
            # Writing a damaged chunk under its name repairs the older backups too.
            chunk = earlier
            is_stored = not find_damage(self._store, self._kind, chunk)
        elif self._store.is_content_addressed:
            is_stored = not find_damage(self._store, self._kind, chunk)
        else:
            chunk = replace(chunk, file=generate_chunk_file(self._manifest_name))
            is_stored = False
        if not is_stored:
            # Bodies are compressed already.
            is_state = self._kind is BackupFileKind.STATE
            sealed = seal(self._kind, zstandard.compress(rows, ZSTD_LEVEL) if is_state else rows)
            self._store.put(chunk.name, sealed)
            self.new_bytes += len(sealed)
        (self._state if self._kind is BackupFileKind.STATE else self._bodies).append(chunk)
        self._rows, self._size_bytes = [], 0


def read_chunk(store: BackupStore, kind: BackupFileKind, chunk: BackupChunk) -> bytes:
    """Read a chunk and return its verified rows in snapshot encoding.

    Raises DamagedBackupError or NotStoredError.
    """
    data = unseal(kind, chunk.name, store.get(chunk.name))
    try:
        rows = (
            zstandard.decompress(data, max_output_size=chunk.size_bytes)
            if kind is BackupFileKind.STATE
            else data
        )
    except zstandard.ZstdError:
        rows = b""
    if hashlib.sha256(rows).hexdigest() != chunk.sha256 or len(rows) != chunk.size_bytes:
        source = "the manifest" if chunk.file else "its name"
        raise DamagedBackupError(f"the contents of {chunk.name} do not match the hash in {source}")
    return rows


def _read_or_follow(
    store: BackupStore, kind: BackupFileKind, chunk: BackupChunk
) -> tuple[BackupChunk, bytes]:
    """Read a chunk, or the one that has replaced it since the caller read the manifest.

    Returns the chunk that was read, and its rows. Raises DamagedBackupError or NotStoredError.
    """
    try:
        return chunk, read_chunk(store, kind, chunk)
    except NotStoredError:
        if kind is not BackupFileKind.BODIES:
            raise
        records = filter(None, load_replacements(store, chunk.name).values())
        # An interrupted compaction may have left a record whose chunk was never used.
        for record in sorted(records, key=lambda each: each.new.rows, reverse=True):
            new = record.substitute(chunk)
            if not new.rows:
                return new, b""
            with suppress(NotStoredError):
                return _read_or_follow(store, kind, new)
        raise


def read_body_rows(
    store: BackupStore, chunk: BackupChunk, *, follows_replacements: bool = True
) -> list[Row]:
    """Return the rows in a chunk of bodies. Raises DamagedBackupError or NotStoredError."""
    if follows_replacements:
        chunk, data = _read_or_follow(store, BackupFileKind.BODIES, chunk)
    else:
        data = read_chunk(store, BackupFileKind.BODIES, chunk)
    return decode_rows(chunk.name, build_pack(0, BODY_FAMILY, chunk.rows, data))


def find_damage(store: BackupStore, kind: BackupFileKind, chunk: BackupChunk) -> str:
    """Read a chunk, and return what is wrong with it, or "" if it is intact."""
    try:
        read_chunk(store, kind, chunk)
    except (DamagedBackupError, NotStoredError) as error:
        return str(error)
    except NewerBackupError:  # A manifest that can be read refers to no chunk of a later format.
        return f"{chunk.name} is damaged"
    return ""


def iter_chunks_or_damage(
    store: BackupStore, kind: BackupFileKind, chunks: Sequence[BackupChunk]
) -> Iterator[tuple[BackupChunk, bytes | ChunkDamage]]:
    """Yield each chunk with its rows in snapshot encoding, or with the error of reading it.

    A chunk that a compaction has just removed is yielded as its replacement.
    """

    def read(chunk: BackupChunk) -> tuple[BackupChunk, bytes | ChunkDamage]:
        try:
            return _read_or_follow(store, kind, chunk)
        except (DamagedBackupError, NotStoredError) as error:
            return chunk, error

    return read_ahead(store, read, chunks)


def iter_packs(
    store: BackupStore,
    shard: ShardBackup,
    on_progress: Callable[[int], None] = lambda _: None,
    lost_bodies: dict[BackupChunk, str] | None = None,
) -> Iterator[SnapshotPack]:
    """Yield the chunks of a shard backup as snapshot packs (batches of rows).

    Damaged chunks of bodies are skipped and described in `lost_bodies`, if that is given. Other
    damage raises DamagedBackupError or NotStoredError.
    """
    number = 0
    families = (
        (STATE_FAMILY, BackupFileKind.STATE, shard.state),
        (BODY_FAMILY, BackupFileKind.BODIES, shard.body_chunks),
    )
    for family, kind, chunks in families:
        for chunk, rows in iter_chunks_or_damage(store, kind, chunks):
            if isinstance(rows, bytes):
                yield build_pack(number, family, chunk.rows, rows)
                number += 1
            elif kind is BackupFileKind.BODIES and lost_bodies is not None:
                lost_bodies[chunk] = str(rows)
            else:
                raise rows
            on_progress(chunk.size_bytes)


def decode_rows(name: str, pack: SnapshotPack) -> list[Row]:
    """Decode one batch of snapshot rows. Raises DamagedBackupError, with `name` in its message."""
    try:
        return decode_pack(pack)
    except SnapshotDamagedError as error:
        raise DamagedBackupError(f"{name}: {error}") from error
