"""Rewrites the files of a store, so that none of them contains data that was deleted before.

RocksDB keeps a deleted value in its write-ahead log until the memtables are flushed, in a table
until a compaction meets the tombstone, and in a blob file until that file is collected. None of
this happens by itself on a quiet node. A pass does it in steps, each of which uses at most half of
the free space. Bodies come first, because their space may be needed to rewrite the other tables.

All methods block on the disk and raise DiskError, so call them on a worker thread.

On a small disk, a blob file takes at most 1 % of the disk and the write-ahead log a quarter of the
free space, so that the reserve suffices for a step and for a restart.

These alternatives were rejected:

- Removing a body while its entry stays would break the entry's checksum and its replication.
- Only the affected blob files would be cheaper to rewrite, but RocksDB collects them oldest first.
- With a key for each message, only the keys would need erasure, but all stored mail would need a
  new format.
"""

from __future__ import annotations

from mailraft.internal.v1.erasure_pb2 import ErasureRecord
from mailraft.node.engine import keys
from mailraft.node.engine.backend import Backend
from mailraft.node.engine.errors import DiskError, NoSpaceError
from mailraft.node.engine.file_layout import LAST_KEY

_MEMTABLE_BYTES = "rocksdb.cur-size-all-mem-tables"
WAL_MIN_BYTES = 1024 * 1024  # A smaller write-ahead log is not worth new tables.


class StoreEraser:
    """Takes the steps of a pass, whose progress the caller keeps in an ErasureRecord."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def estimate_pass_bytes(self) -> int:
        """Return how much a pass writes if every blob file contains a deleted body."""
        return sum(self._backend.read_layout(each).live_bytes for each in keys.COLUMN_FAMILIES)

    def run_step(self, record: ErasureRecord) -> None:
        """Take the next step and advance `record`, whose stage is unset after the last step."""
        if self._backend.shares_files():
            raise DiskError(
                "deleted mail cannot be erased while a quarantined or kept copy of the store "
                "shares its files"
            )
        match record.stage:
            case ErasureRecord.STAGE_MEMTABLES:
                self._check_space(self._measure_memtable_bytes())
                self._backend.flush_memtables()
                record.next_key = b""
                record.stage = ErasureRecord.STAGE_BODY_TABLES
            case ErasureRecord.STAGE_BODY_TABLES:
                if self._rewrite_next_tables(keys.BODY, record):
                    files = self._backend.read_layout(keys.BODY).blob_files
                    record.last_blob_file = max((each.number for each in files), default=0)
                    record.stage = ErasureRecord.STAGE_BLOB_FILES
            case ErasureRecord.STAGE_BLOB_FILES:
                if self._rewrite_next_blob_files(record.last_blob_file):
                    record.stage = ErasureRecord.STAGE_LOG_TABLES
            case ErasureRecord.STAGE_LOG_TABLES:
                if self._rewrite_next_tables(keys.LOG, record):
                    record.stage = ErasureRecord.STAGE_STATE_TABLES
            case ErasureRecord.STAGE_STATE_TABLES:
                if self._rewrite_next_tables(keys.STATE, record):
                    record.stage = ErasureRecord.STAGE_UNSPECIFIED
            case _:  # A later release wrote the record, so the pass begins again.
                record.stage = ErasureRecord.STAGE_MEMTABLES

    def trim_wal(self) -> None:
        """Flush the memtables if the write-ahead log exceeds a quarter of the free space.

        That log holds a second copy of recent mail. A restart also needs space to replay it.
        """
        free_bytes = self._backend.usage().free_bytes
        is_large = self._backend.measure_wal_bytes() > max(WAL_MIN_BYTES, free_bytes // 4)
        if is_large and self._measure_memtable_bytes() < free_bytes * 3 // 4:
            self._backend.flush_memtables()

    def _measure_memtable_bytes(self) -> int:
        sizes = self._backend.statistics([_MEMTABLE_BYTES])[_MEMTABLE_BYTES]
        return sum(sizes[each] for each in keys.COLUMN_FAMILIES)

    def _rewrite_next_tables(self, family: str, record: ErasureRecord) -> bool:
        """Rewrite the next key range, and return whether it was the last one."""
        layout = self._backend.read_layout(family)
        end = layout.find_step_end(record.next_key)
        self._check_space(layout.estimate_working_bytes(record.next_key, end))
        self._backend.rewrite_range(family, record.next_key, end)
        record.next_key = b"" if end == LAST_KEY else end + b"\0"
        return end == LAST_KEY

    def _rewrite_next_blob_files(self, last_number: int) -> bool:
        """Rewrite some of the oldest blob files, and return whether that was no longer needed."""
        count = self._backend.read_layout(keys.BODY).count_through_garbage(last_number)
        if count and not self._backend.rewrite_blob_files(count):
            raise NoSpaceError(
                "deleted mail cannot be erased, because the disk has no space for a new blob file"
            )
        return not count

    def _check_space(self, size_bytes: int) -> None:
        free_bytes = self._backend.usage().free_bytes
        if 2 * size_bytes > free_bytes:
            raise NoSpaceError(
                f"erasing deleted mail needs {(2 * size_bytes >> 20) + 1} MiB of free disk space, "
                f"but only {free_bytes >> 20} MiB are free"
            )
