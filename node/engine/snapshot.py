"""Converts a group's state to checksummed snapshot chunks ("packs"), and stores received packs.

Both sides process one pack at a time, so that the caller can yield to the event loop in between.
Keys are sent without their (group, generation) prefix, which differs between replicas.

Received rows go through the write-ahead log. Ingesting SST files would write less, but rocksdict
holds the GIL while it syncs them, which stops the event loop for several fsyncs per file.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import google_crc32c

from mailraft.node.common import failpoints
from mailraft.node.common.interfaces import GroupId
from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import Backend, WriteBatchBuilder
from mailraft.node.engine.body_scan import scan_bodies
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.groups import GroupState
from mailraft.node.engine.records import AppliedPosition

# A pack ends with the row that reaches either limit, which bounds the time that one pack blocks the
# event loop.
PACK_BYTES: Final = 256 * 1024
PACK_ROWS: Final = 500
# With the largest body as its last row, a pack of this size still fits into one gRPC message.
PACK_BYTES_MAX: Final = 1024 * 1024
# The receiver flushes after this much data, so that no flush of the Raft log has to write more.
UNFLUSHED_BYTES_MAX: Final = 4 * 1024 * 1024
UNCHECKED_BYTES: Final = 8 * 1024 * 1024
# RocksDB delays all writes once a column family has 20 tables in level 0, and stops them once it
# has three full memtables.
LEVEL0_TABLES_MAX: Final = 10
_LEVEL0_TABLES: Final = "rocksdb.num-files-at-level0"
_FULL_MEMTABLES: Final = "rocksdb.num-immutable-mem-table"

_ROW = struct.Struct("<II")
_HEAD = struct.Struct("<QII")
_CRC = struct.Struct("<I")

# The values match mailraft.internal.v1.SnapshotFamily.
STATE_FAMILY, BODY_FAMILY = 1, 2
_NAMES = {STATE_FAMILY: keys.STATE, BODY_FAMILY: keys.BODY}


class SnapshotDamagedError(Exception):
    """A received snapshot is corrupt or incomplete, so no part of it may be installed."""


@dataclass(frozen=True, slots=True)
class SnapshotPack:
    """One chunk of a snapshot: encoded rows of one column family, with a checksum."""

    number: int
    family: int
    row_count: int
    rows: bytes
    crc32c: int

    @property
    def size_bytes(self) -> int:
        return len(self.rows)


@dataclass(frozen=True, slots=True)
class SnapshotTotals:
    pack_count: int
    row_count: int
    crc32c: int


def build_pack(number: int, family: int, row_count: int, rows: bytes) -> SnapshotPack:
    """Build a pack, one batch of rows in a snapshot transfer, and compute its checksum."""
    return SnapshotPack(number, family, row_count, rows, _checksum(number, family, row_count, rows))


class SnapshotSource:
    """A point-in-time snapshot of a group's applied state, read as a sequence of packs.

    The constructor pins all scans within one event loop iteration. A reader thread may read them.
    """

    def __init__(self, backend: Backend, state: GroupState, bodies_above: int = 0) -> None:
        """Pin the group's state, omitting the bodies of the entries up to index `bodies_above`."""
        self.applied: AppliedPosition = state.applied
        self.pack_bytes = PACK_BYTES  # The caller may change this before it reads a pack.
        self._backend = backend
        self.totals: SnapshotTotals | None = None  # Set after the last pack has been read.
        group, generation = state.group, state.metadata.generation
        prefix = state.state_prefix
        first_body = keys.body(group, generation, bodies_above + 1)
        self._sent = SnapshotTotals(0, 0, 0)
        self.scans = (
            (STATE_FAMILY, backend.scan_bulk(keys.STATE, prefix, keys.prefix_end(prefix))),
            # The bodies of unapplied entries belong to the log, which a snapshot does not include.
            (
                BODY_FAMILY,
                scan_bodies(
                    backend, first_body, keys.body(group, generation, state.applied.index + 1)
                ),
            ),
        )

    def packs(self, is_intact: Callable[[bytes], bool] = lambda _: True) -> Iterator[SnapshotPack]:
        """Yield the snapshot's packs (batches of rows) in order, reading each on demand.

        Raises CorruptionError, also for a body that `is_intact` rejects.
        """
        for family, scan in self.scans:
            rows = self._check_bodies(scan, is_intact) if family == BODY_FAMILY else scan
            yield from self.encode(family, rows)
        self.finish()

    def _check_bodies(
        self, rows: Iterator[tuple[bytes, bytes]], is_intact: Callable[[bytes], bool]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Report a body that was damaged before RocksDB computed its checksum, like any other."""
        for key, body in rows:
            if not is_intact(body):
                index, ordinal = keys.body_position(key)
                message = f"body {index}-{ordinal} does not match its checksum"
                self._backend.on_damage(FileDamagedError(message, key))
                raise FileDamagedError(message, key)
            yield key, body

    def encode(
        self,
        family: int,
        rows: Iterator[tuple[bytes, bytes]],
        get_scale: Callable[[], float] = lambda: 1.0,
    ) -> Iterator[SnapshotPack]:
        """Yield rows as the next packs of the snapshot, for a caller that adds to `scans`.

        The limits of each pack are multiplied by the result of `get_scale`.
        """
        for row_count, data in _split_into_packs(rows, self.pack_bytes, get_scale):
            sent = self._sent
            pack = build_pack(sent.pack_count, family, row_count, data)
            checksum = google_crc32c.extend(sent.crc32c, _CRC.pack(pack.crc32c))
            self._sent = SnapshotTotals(sent.pack_count + 1, sent.row_count + row_count, checksum)
            yield pack

    def finish(self) -> None:
        """Set `totals`, after all rows were encoded."""
        self.totals = self._sent


class SnapshotSink:
    """Stores a received snapshot, one pack at a time, in a generation that is not live yet.

    Nothing reads that generation until it is installed. The caller drops it if the transfer fails,
    and the store drops it at the next start if the process ends first.
    """

    def __init__(
        self,
        backend: Backend,
        write: Callable[[WriteBatchBuilder], int],
        group: GroupId,
        generation: int,
    ) -> None:
        self._backend = backend
        self._write = write
        self._prefix = keys.state_prefix(group, generation)
        self._family = STATE_FAMILY
        self._last_key = b""
        self._rows = self._checksum = 0
        self._applied: AppliedPosition | None = None
        self.packs_received = 0
        self._unchecked_bytes = 0
        self.unflushed_bytes = 0  # The caller resets this when it flushes the store.

    @property
    def is_ahead_of_compaction(self) -> bool:
        """Whether the next pack should wait, because it could stall the writes of all groups."""
        if self._unchecked_bytes > 0:
            return False
        statistics = self._backend.statistics([_LEVEL0_TABLES, _FULL_MEMTABLES])
        family = _NAMES[self._family]
        tables = statistics.get(_LEVEL0_TABLES, {}).get(family, 0)
        full_memtables = statistics.get(_FULL_MEMTABLES, {}).get(family, 0)
        return tables >= LEVEL0_TABLES_MAX or full_memtables > 0

    def stop_waiting(self) -> None:
        """Let the next packs pass after a wait in vain, because compactions may be suspended."""
        self._unchecked_bytes = UNCHECKED_BYTES

    def add(self, pack: SnapshotPack) -> None:
        """Verify the next pack (batch of snapshot rows) and write its rows. Raises
        SnapshotDamagedError or DiskError.
        """
        if pack.number != self.packs_received:
            raise SnapshotDamagedError(
                f"received pack {pack.number}, but expected pack {self.packs_received}"
            )
        rows = decode_pack(pack)
        if pack.family not in _NAMES or pack.family < self._family:
            raise SnapshotDamagedError(
                f"pack {pack.number} has the unexpected family {pack.family}"
            )
        if pack.family != self._family:
            self._family, self._last_key = pack.family, b""
        batch = self._backend.batch()
        for key, value in rows:
            self._put(batch, key, value)
        self._write(batch)
        self.unflushed_bytes += pack.size_bytes
        self._unchecked_bytes -= pack.size_bytes
        self._rows += pack.row_count
        self._checksum = google_crc32c.extend(self._checksum, _CRC.pack(pack.crc32c))
        self.packs_received += 1
        failpoints.hit("snapshot.after_pack")

    def finish(self, totals: SnapshotTotals, applied: AppliedPosition) -> None:
        """Verify the totals after the last pack. Raises SnapshotDamagedError.

        The rows precede the write that installs them, so they are durable no later than it is.
        """
        received = SnapshotTotals(self.packs_received, self._rows, self._checksum)
        if received != totals:
            raise SnapshotDamagedError(f"the sender reports {totals}, but {received} arrived")
        if self._applied != applied:
            raise SnapshotDamagedError(
                f"the snapshot contains {self._applied}, but {applied} was announced"
            )

    def _put(self, batch: WriteBatchBuilder, key: bytes, value: bytes) -> None:
        if key <= self._last_key:
            raise SnapshotDamagedError(
                f"row {key.hex()} is out of order after row {self._last_key.hex()}"
            )
        if self._family == STATE_FAMILY and key == keys.SHARD_RECORD:
            self._applied = records.decode_applied(value)
        batch.put(_NAMES[self._family], self._prefix + key, value)
        self._last_key = key


def _split_into_packs(
    scan: Iterator[tuple[bytes, bytes]], pack_bytes: int, get_scale: Callable[[], float]
) -> Iterator[tuple[int, bytes]]:
    """Split a scan into batches of limited size, and yield their row counts and encoded rows."""
    parts: list[bytes] = []
    count = size_bytes = 0
    scale = get_scale()
    for key, value in scan:
        # Keys in both families start with the group and the generation.
        relative = key[keys.STATE_PREFIX_BYTES :]
        parts += (_ROW.pack(len(relative), len(value)), relative, value)
        count += 1
        size_bytes += _ROW.size + len(relative) + len(value)
        if size_bytes >= min(scale * pack_bytes, PACK_BYTES_MAX) or count >= scale * PACK_ROWS:
            yield count, b"".join(parts)
            parts, count, size_bytes = [], 0, 0
            scale = get_scale()
    if count:
        yield count, b"".join(parts)


def decode_pack(pack: SnapshotPack) -> list[tuple[bytes, bytes]]:
    """Verify a pack (batch of snapshot rows) and return its rows. Raises SnapshotDamagedError."""
    if pack.crc32c != _checksum(pack.number, pack.family, pack.row_count, pack.rows):
        raise SnapshotDamagedError(f"pack {pack.number} is damaged: its checksum does not match")
    rows = _unpack(pack)
    if len(rows) != pack.row_count:
        raise SnapshotDamagedError(f"pack {pack.number} has the wrong number of rows: {len(rows)}")
    return rows


def encode_row(key: bytes, value: bytes) -> bytes:
    """Encode one key and value in the row format of a snapshot transfer."""
    return b"".join((_ROW.pack(len(key), len(value)), key, value))


def _unpack(pack: SnapshotPack) -> list[tuple[bytes, bytes]]:
    rows: list[tuple[bytes, bytes]] = []
    data, offset = pack.rows, 0
    while offset < len(data):
        if offset + _ROW.size > len(data):
            raise SnapshotDamagedError(f"pack {pack.number} ends within a row")
        key_bytes, value_bytes = _ROW.unpack_from(data, offset)
        offset += _ROW.size
        end = offset + key_bytes + value_bytes
        if end > len(data):
            raise SnapshotDamagedError(f"pack {pack.number} ends within a row")
        rows.append((data[offset : offset + key_bytes], data[offset + key_bytes : end]))
        offset = end
    return rows


def _checksum(number: int, family: int, row_count: int, rows: bytes) -> int:
    head = google_crc32c.value(_HEAD.pack(number, family, row_count))
    return int(google_crc32c.extend(head, rows))
