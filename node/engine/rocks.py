"""Implements backend.Backend with RocksDB.

Only this module and options.py use rocksdict. get_many(), flush() and the compactions release the
GIL. All other calls hold it, even while they wait for the disk on another thread. Of those,
copy_to() and each change of an option sync files, so they must stay rare.

rocksdict raises a bare Exception with RocksDB's status as its text.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import repeat
from pathlib import Path
from stat import S_ISREG
from typing import Final, cast

from rocksdict import (  # noqa: TID251
    AccessType,
    BottommostLevelCompaction,
    Cache,
    Checkpoint,
    ColumnFamily,
    CompactOptions,
    DbClosedError,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
)

from mailraft.common import file_status
from mailraft.node.common import failpoints
from mailraft.node.engine import keys, priority
from mailraft.node.engine.backend import DiskUsage, WriteBatchBuilder
from mailraft.node.engine.errors import (
    DiskError,
    EngineError,
    FileDamagedError,
    NoSpaceError,
    ReadFailedError,
    StoreClosedError,
)
from mailraft.node.engine.file_layout import LAST_KEY, FileLayout, parse_layout
from mailraft.node.engine.files import compaction_inputs
from mailraft.node.engine.files.data_directory import (
    DatabaseLock,
    build_locked_error,
    check_manifest,
    make_directory,
)
from mailraft.node.engine.keys import BODY
from mailraft.node.engine.options import (
    BLOB_CACHE_BYTES,
    StoreOptions,
    choose_blob_file_bytes,
    database_options,
    family_options,
)
from mailraft.node.engine.stalls import StallMeter, TimedCursor
from mailraft.wire.memory import process_budget

INCOMING_DIRECTORY = "incoming"  # Releases up to 0.7.0 wrote the tables of snapshots here.

# The number of blob files that one step of collect_garbage() rewrites. Until it ends, a step needs
# as much extra space as these files hold, new bodies wait in level 0, and close() blocks.
FILES_PER_STEP: Final = 8
# Each step also rewrites all tables that refer to bodies. In a large store, it therefore takes more
# files, up to this many times the size of those tables.
STEP_TABLE_FACTOR: Final = 4
# One step of evict_cached_blocks() frees this much, which is about a thousand blocks.
EVICTION_STEP_BYTES: Final = 4 * 1024 * 1024
READER_THREADS: Final = 8
READAHEAD_BYTES: Final = 256 * 1024
_CLOSE_POLL_S: Final = 0.001

_FULL = ("No space left on device", "Disk quota exceeded")
_UNREADABLE = "Input/output error"
_MISSING = "No such file"


class RocksBatch:
    def __init__(self, handles: dict[str, ColumnFamily]) -> None:
        self.raw = WriteBatch(raw_mode=True)
        self._handles = handles

    def put(self, family: str, key: bytes, value: bytes) -> None:
        self.raw.put(key, value, self._handles[family])

    def put_all(self, family: str, keys: Iterable[bytes], values: Iterable[bytes]) -> None:
        deque(map(self.raw.put, keys, values, repeat(self._handles[family])), maxlen=0)

    def delete(self, family: str, key: bytes) -> None:
        self.raw.delete(key, self._handles[family])

    def delete_range(self, family: str, start: bytes, end: bytes) -> None:
        # RocksDB treats a reversed range as a permanent error, after which every write would fail.
        if start < end:
            self.raw.delete_range(start, end, self._handles[family])


class RocksPinnedRows:
    """A point-in-time view based on one iterator, which keeps its snapshot across seeks."""

    def __init__(self, cursor: RdictIter, bounds: ReadOptions, to_error: _ToError) -> None:
        # The attributes must be freed in this order.
        self._cursor, self._bounds, self._to_error = cursor, bounds, to_error

    def rows(
        self, start: bytes, end: bytes, limit: int, *, reverse: bool = False
    ) -> list[tuple[bytes, bytes]]:
        cursor, rows = self._cursor, []
        step = cursor.prev if reverse else cursor.next
        try:
            if reverse:
                cursor.seek_for_prev(end)
                if cursor.valid() and cursor.key() == end:
                    step()
            else:
                cursor.seek(start)
            while cursor.valid() and start <= (key := cursor.key()) < end:
                rows.append((key, cursor.value()))
                if len(rows) == limit:
                    break
                step()
            cursor.status()
        except Exception as error:
            raise self._to_error(error) from error
        return rows


class RocksBackend:
    """An open RocksDB database with the column families in keys.COLUMN_FAMILIES."""

    def __init__(self, path: Path, options: StoreOptions, *, read_only: bool = False) -> None:
        """Open the database, or create it if it does not exist.

        With `read_only`, no file is modified and every write fails. Raises StoreLockedError,
        CorruptionError, DiskError or NoSpaceError.
        """
        self._path = path
        self.on_damage: Callable[[FileDamagedError], None] = lambda _: None
        self._incoming = path.with_name(INCOMING_DIRECTORY)
        self._collecting = threading.Lock()
        self.readers: Executor = ThreadPoolExecutor(READER_THREADS, "store reader")
        self._reading_threads: set[int] = set()  # These threads are in a multi-get.
        self._stalls = StallMeter()
        self._cache, self._cache_bytes = Cache(options.block_cache_bytes), options.block_cache_bytes
        self._options = family_options(self._cache, options)
        self._suspended = set(options.suspended_families)
        for name in self._suspended:
            self._options[name].set_disable_auto_compactions(True)
        check_manifest(path)
        self._directory_lock = ExitStack()
        if not read_only:
            make_directory(path)
            self._directory_lock.callback(DatabaseLock(path).release)
        try:
            if file_status.exists(path) and (disk_bytes := self.usage().total_bytes):
                self._options[keys.BODY].set_blob_file_size(choose_blob_file_bytes(disk_bytes))
            access = AccessType.read_only() if read_only else AccessType.read_write()
            db = Rdict(str(path), database_options(options), self._options, access)
            self._families = {name: db.get_column_family(name) for name in keys.COLUMN_FAMILIES}
            self._handles = {
                name: db.get_column_family_handle(name) for name in keys.COLUMN_FAMILIES
            }
        except Exception as error:
            self._directory_lock.close()
            raise _open_error(path, error) from error
        self._db: Rdict | None = db
        priority.lower_background_priority()
        self._register_memory(options)

    def _register_memory(self, options: StoreOptions) -> None:
        # All column families share one block cache.
        for name, statistic, families, capacity_bytes in (
            ("block_cache", "block-cache-usage", [keys.STATE], options.block_cache_bytes),
            ("blob_cache", "blob-cache-usage", [keys.BODY], BLOB_CACHE_BYTES),
            ("memtables", "size-all-mem-tables", keys.COLUMN_FAMILIES, options.memtable_bytes),
        ):
            measure = partial(RocksBackend._sum_property, name=statistic, families=families)
            process_budget.register(name, self, measure, capacity_bytes)

    def _sum_property(self, name: str, families: Iterable[str]) -> int:
        if self._db is None:
            return 0
        values = (self._families[each].property_int_value(f"rocksdb.{name}") for each in families)
        return sum(filter(None, values))

    @property
    def sequence(self) -> int:
        return self._require_db().latest_sequence_number()

    @property
    def closed(self) -> bool:
        return self._db is None

    @property
    def stalled_s(self) -> float:
        return self._stalls.total_s

    def get(self, family: str, key: bytes) -> bytes | None:
        try:
            failpoints.hit("disk.read")
            return cast("bytes | None", self._families[family].get(key))
        except Exception as error:
            raise self._on_read_error(error, key if family == keys.BODY else b"") from error

    def get_many(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        thread = threading.get_ident()
        self._reading_threads.add(thread)
        try:
            failpoints.hit("disk.read")
            return cast("list[bytes | None]", self._families[family].get(list(keys)))
        except Exception as error:
            if family != BODY or not isinstance(_read_error(error), FileDamagedError):
                raise self._on_read_error(error) from error
            if len(keys) == 1:
                raise self._on_read_error(error, keys[0]) from error
        finally:
            self._reading_threads.discard(thread)
        # The error does not tell which of the bodies is damaged.
        return [body for key in keys for body in self.get_many(family, [key])]

    def scan(
        self, family: str, start: bytes, end: bytes, *, reverse: bool = False, prefix_bytes: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        if start >= end:
            return iter(())
        walk = _scan_backward if reverse else _scan_forward
        return walk(*self._cursor(family, end), start, self._on_read_error, prefix_bytes)

    def scan_bulk(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        if start >= end:
            return iter(())
        # The scan fills the block cache. Otherwise RocksDB would read a table's zstd dictionary
        # again for every block.
        cursor, bounds = self._cursor(family, end, bulk=True)
        if family == keys.BODY:
            return self._scan_bodies(_scan_forward(cursor, bounds, start, _read_error), start, end)
        return _scan_forward(cursor, bounds, start, self._on_read_error)

    def _scan_bodies(
        self, rows: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a scan. If it fails, the error has the key of the damaged body."""
        try:
            for key, body in rows:
                yield key, body
                start = key + b"\0"
        except FileDamagedError as error:
            is_table = error.file_name.endswith(".sst")
            key = b"" if is_table else self._find_unreadable_body(start, end)
            raise self._on_read_error(error, key) from error

    def _find_unreadable_body(self, start: bytes, end: bytes) -> bytes:
        """Return the key at which a scan fails at once, or b"" if it no longer does.

        A failed iterator does not reveal its key, so the smallest failing range is bisected.
        """

        def fails_before(bound: bytes) -> bool:
            try:
                next(_scan_forward(*self._cursor(keys.BODY, bound), start, _read_error), None)
            except FileDamagedError:
                return True
            return False

        if not fails_before(end):
            return b""
        size = len(keys.body(0, 0, 0))
        low = int.from_bytes(start[:size].ljust(size, b"\0"))
        high = int.from_bytes(end[:size].ljust(size, b"\0"))
        while low < high:
            middle = (low + high) // 2
            if fails_before(middle.to_bytes(size) + b"\0"):
                high = middle
            else:
                low = middle + 1
        return low.to_bytes(size)

    def pin(self, family: str, end: bytes, *, bulk: bool = False) -> RocksPinnedRows:
        cursor, bounds = self._cursor(family, end, bulk=bulk)
        return RocksPinnedRows(cursor, bounds, self._on_read_error)

    def _cursor(
        self, family: str, end: bytes, *, bulk: bool = False
    ) -> tuple[RdictIter, ReadOptions]:
        # set_iterate_lower_bound is not used, because in rocksdict 0.3.29 it sets the *upper*
        # bound.
        bounds = ReadOptions()
        bounds.set_iterate_upper_bound(end)
        if bulk:
            bounds.set_readahead_size(READAHEAD_BYTES)
        try:
            failpoints.hit("disk.read")
            cursor = self._families[family].iter(bounds)
        except Exception as error:
            raise self._on_read_error(error) from error
        if bulk:
            cursor = cast("RdictIter", TimedCursor(cursor, self._stalls))
        return cursor, bounds

    def batch(self) -> RocksBatch:
        self._require_db()
        return RocksBatch(self._handles)

    def write(self, batch: WriteBatchBuilder) -> int:
        assert isinstance(batch, RocksBatch)
        db = self._require_db()
        try:
            if not batch.raw.is_empty():
                db.write(batch.raw)
            return db.latest_sequence_number()
        except Exception as error:
            raise self._on_write_error("write", error) from error

    def flush(self) -> int:
        db = self._require_db()
        try:
            sequence = db.latest_sequence_number()
            failpoints.hit("disk.sync")
            db.flush_wal(sync=True)
            return sequence
        except Exception as error:
            raise self._on_write_error("flush", error) from error

    def drop_tables(self) -> None:
        shutil.rmtree(self._incoming, ignore_errors=True)

    def usage(self) -> DiskUsage:
        stats = os.statvfs(self._path)
        return DiskUsage(stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize)

    def approximate_bytes(self) -> int:
        return sum(map(_allocated_bytes, self._path.iterdir()))

    def evict_cached_blocks(self) -> Generator[None]:
        # rocksdict can neither bypass the cache nor erase single blocks, so the cache is shrunk.
        try:
            for capacity_bytes in reversed(range(0, self._cache_bytes, EVICTION_STEP_BYTES)):
                self._cache.set_capacity(capacity_bytes)
                yield
        finally:
            self._cache.set_capacity(self._cache_bytes)

    def collect_garbage(self, share: float) -> bool:
        with self._collecting:
            if self._db is None:
                return False
            self._require_flush_space(keys.BODY)
            try:
                return self._collect(share)
            except Exception as error:
                raise self._on_write_error("collect garbage", error) from error

    def compact_range(self, family: str, start: bytes, end: bytes) -> None:
        with self._collecting:
            if self._db is None:
                return
            self._require_flush_space(family)
            self._check_tables(family, start, end)
            try:
                _compact(self._families[family], BottommostLevelCompaction.skip(), start, end)
            except Exception as error:
                raise self._on_write_error("compact", error) from error

    def rewrite_range(self, family: str, start: bytes, end: bytes) -> None:
        with self._collecting:
            self._require_db()
            self._check_tables(family, start, end)
            last_level = BottommostLevelCompaction.force_optimized()
            before = self._read_layout(family).select_last_level(start, end)
            try:
                _compact(self._families[family], last_level, start, end)
            except Exception as error:
                raise self._on_write_error("compact", error) from error
            # RocksDB's C API does not return the status of a compaction.
            remaining = {each.number for each in self._read_layout(family).tables}
            if any(each.number in remaining for each in before):
                raise DiskError(f"RocksDB did not rewrite a table; see {self._path / 'LOG'}")

    def rewrite_blob_files(self, count: int) -> bool:
        with self._collecting:
            self._require_db()
            try:
                # Otherwise the compaction of each level would rewrite further files.
                self._merge_body_tables()
                return self._rewrite_blob_files(count)
            except Exception as error:
                raise self._on_write_error("collect garbage", error) from error

    def suspend_compactions(self, family: str, *, is_suspended: bool) -> None:
        self._require_db()
        (self._suspended.add if is_suspended else self._suspended.discard)(family)
        value = "true" if is_suspended else "false"
        try:
            self._families[family].set_options({"disable_auto_compactions": value})
        except Exception as error:
            raise _write_error("change an option", error) from error

    def _check_tables(self, family: str, start: bytes = b"", end: bytes = LAST_KEY) -> None:
        """Raise DiskError unless a compaction of a key range can read its tables.

        RocksDB rejects all writes after a compaction has failed to read a file.
        """
        if family in self._suspended:
            raise DiskError(f"the {family} tables are not compacted while one of them is damaged")
        tables = self._read_layout(family).select_overlapping(start, end)
        compaction_inputs.check_tables(self._path, tables, self.on_damage)

    def read_layout(self, family: str) -> FileLayout:
        with self._collecting:
            self._require_db()
            return self._read_layout(family)

    def _read_layout(self, family: str) -> FileLayout:
        description = self._families[family].property_value("rocksdb.sstables")
        if description is None:
            raise DiskError("RocksDB does not describe its files")
        return parse_layout(description)

    def measure_wal_bytes(self) -> int:
        return sum(each.st_size for each in map(_stat_or_none, self._path.glob("*.log")) if each)

    def shares_files(self) -> bool:
        statuses = map(_stat_or_none, self._path.iterdir())
        return any(each.st_nlink > 1 and S_ISREG(each.st_mode) for each in statuses if each)

    def flush_memtables(self) -> None:
        with self._collecting:
            if self._db is None:
                return
            self._require_flush_space(*keys.COLUMN_FAMILIES)
            try:
                for name in keys.COLUMN_FAMILIES:
                    self._families[name].flush(wait=True)
            except Exception as error:
                raise self._on_write_error("flush the memtables", error) from error

    def compact(self) -> None:
        with self._collecting:
            if self._db is None:
                return
            for name in keys.COLUMN_FAMILIES:
                self._check_tables(name)
            try:
                for name in keys.COLUMN_FAMILIES:
                    family = self._families[name]
                    # The new tables are written before the old ones are deleted. Blob files are
                    # not copied, because their garbage collection is disabled.
                    size_bytes = family.property_int_value("rocksdb.total-sst-files-size") or 0
                    if size_bytes <= self.usage().free_bytes // 2:
                        _compact(family, BottommostLevelCompaction.force_optimized())
            except Exception as error:
                raise self._on_write_error("compact", error) from error

    def _require_flush_space(self, *families: str) -> None:
        """Raise NoSpaceError unless the memtables of some column families fit on the disk.

        A compaction begins with a flush, and RocksDB rejects all writes after a flush has failed.
        """
        name = "rocksdb.cur-size-all-mem-tables"
        size_bytes = sum(self._families[each].property_int_value(name) or 0 for each in families)
        if size_bytes > self.usage().free_bytes:
            raise NoSpaceError(
                f"flushing the memtables needs {(size_bytes >> 20) + 1} MiB of free disk space"
            )

    def _collect(self, share: float) -> bool:
        """Run one garbage collection step, and return whether it rewrote any files.

        RocksDB copies the live bodies of the oldest blob files into new files, so successive steps
        reach every file.
        """
        # A deleted body counts as garbage only after compaction has merged it with its tombstone.
        self._merge_body_tables()
        # The size of the live files, including their garbage.
        live_bytes = self._read_body_size("live-blob-file-size")
        if self._read_body_size("live-blob-file-garbage-size") <= share * live_bytes:
            return False
        return not self.shares_files() and self._rewrite_blob_files(FILES_PER_STEP)

    def _merge_body_tables(self) -> None:
        layout = self._read_layout(keys.BODY)
        is_merged = len(layout.select_last_level(b"", LAST_KEY)) == len(layout.tables)
        if not is_merged or self._read_body_size("num-entries-active-mem-table"):
            self._check_tables(keys.BODY)
        _compact(self._families[keys.BODY], BottommostLevelCompaction.skip())

    def _read_body_size(self, name: str) -> int:
        return self._families[keys.BODY].property_int_value(f"rocksdb.{name}") or 0

    def _rewrite_blob_files(self, files_max: int) -> bool:
        bodies = self._families[keys.BODY]
        layout = self._read_layout(keys.BODY)
        if not layout.blob_files:
            return True
        # Files replaced by earlier steps occupy space for as long as a scan is reading them.
        live_bytes = self._read_body_size("live-blob-file-size")
        replaced_bytes = self._read_body_size("total-blob-file-size") - live_bytes
        usable_bytes = self.usage().free_bytes // 2 - replaced_bytes
        worthwhile = layout.count_oldest_within(STEP_TABLE_FACTOR * layout.table_bytes)
        files = min(
            files_max, max(FILES_PER_STEP, worthwhile), layout.count_oldest_within(usable_bytes)
        )
        if not files:
            return False
        self._check_tables(keys.BODY)
        compaction_inputs.check_blob_files(self._path, layout.blob_files[:files], self.on_damage)
        # RocksDB rounds down, so add half a file to avoid selecting one file too few.
        cutoff = min(1.0, (files + 0.5) / len(layout.blob_files))
        _compact_with_collection(bodies, cutoff)
        remaining = {each.number for each in self._read_layout(keys.BODY).blob_files}
        if layout.blob_files[0].number in remaining:
            raise DiskError(f"RocksDB did not rewrite a blob file; see {self._path / 'LOG'}")
        return True

    def statistics(self, names: Sequence[str]) -> dict[str, dict[str, int]]:
        self._require_db()
        families = list(self._families)
        return {
            name: {each: self._families[each].property_int_value(name) or 0 for each in families}
            for name in names
        }

    def copy_to(self, path: Path) -> None:
        db = self._require_db()
        # A checkpoint fails without a readable OPTIONS file. Setting an option writes a new one.
        self.suspend_compactions(keys.META, is_suspended=keys.META in self._suspended)
        try:
            Checkpoint(db).create_checkpoint(str(path))
        except Exception as error:
            raise _write_error("copy", error) from error

    def close(self) -> None:
        """Close the database and release its directory.

        This can be slow, because RocksDB flushes its memtables and a running garbage collection
        step must finish. The directory lock is released only when the last scan is dropped too.
        Raises DiskError.
        """
        db, self._db = self._db, None
        with self._collecting:
            pass  # Wait for a running step; no new step can start now.
        families = list(self._families.values())  # tidy: a plain dict
        # The dictionaries are cleared in place, because a batch that still refers to them would
        # otherwise keep the database locked.
        self._families.clear()
        self._handles.clear()
        # New reads fail from here on. rocksdict cannot close a column family that is being read.
        self.readers.shutdown()
        while self._reading_threads:
            time.sleep(_CLOSE_POLL_S)
        if db is None:
            return
        failures = [_close(each) for each in (*families, db)]
        # A handle that has failed to close keeps the directory locked until it is freed.
        del families, db
        self._directory_lock.close()
        if failure := next(filter(None, failures), ""):
            raise self._on_write_error("close", Exception(failure))

    def _require_db(self) -> Rdict:
        if self._db is None:
            raise StoreClosedError(f"the store in {self._path} is closed")
        return self._db

    def _on_read_error(self, error: Exception, body_key: bytes = b"") -> EngineError:
        """Convert a failed read to an EngineError, and report corruption through `on_damage`.

        Corruption is reported here so that it is noticed even if the caller catches the error.
        """
        converted = _read_error(error)
        if isinstance(converted, FileDamagedError):
            if not converted.file_name.endswith(".sst"):
                converted.body_key = body_key
            # The callback may keep its error. The one that is raised would keep the cursor of the
            # failed scan alive through its traceback, and with it the lock on the directory.
            self.on_damage(type(converted)(str(converted), converted.body_key))
        return converted

    def _on_write_error(self, operation: str, error: Exception) -> DiskError:
        """Convert a failed write to a DiskError, and report corruption through `on_damage`.

        RocksDB rejects all writes once a compaction has read corrupt data.
        """
        if "Corruption" in str(error):
            self.on_damage(FileDamagedError(str(error)))
        elif "While pread" in str(error):
            self.on_damage(ReadFailedError(str(error)))
        return _write_error(operation, error)


# rocksdict stores the address of a bound, not its bytes. `bounds` must therefore outlive every seek
# and step of the cursor, or the scan would end at an arbitrary key. That is why the functions below
# take a parameter that they never read.


_ToError = Callable[[Exception], EngineError]


def _scan_forward(
    cursor: RdictIter, bounds: ReadOptions, start: bytes, to_error: _ToError, prefix_bytes: int = 0
) -> Iterator[tuple[bytes, bytes]]:
    try:
        cursor.seek(start)
        while cursor.valid():
            yield cursor.key()[prefix_bytes:], cursor.value()
            cursor.next()
        cursor.status()
    except Exception as error:
        raise to_error(error) from error
    finally:
        del cursor, bounds  # The cursor must be freed first.


def _scan_backward(
    cursor: RdictIter, bounds: ReadOptions, start: bytes, to_error: _ToError, prefix_bytes: int = 0
) -> Iterator[tuple[bytes, bytes]]:
    try:
        cursor.seek_to_last()
        while cursor.valid():
            key = cursor.key()
            if key < start:
                return
            yield key[prefix_bytes:], cursor.value()
            cursor.prev()
        cursor.status()
    except Exception as error:
        raise to_error(error) from error
    finally:
        del cursor, bounds  # The cursor must be freed first.


def _close(handle: Rdict) -> str:
    """Close a handle, and return the text of its error or "". A traceback would keep it alive."""
    try:
        handle.close()
    except Exception as error:  # noqa: BLE001  # rocksdict raises a bare Exception.
        return str(error)
    return ""


def _compact(
    family: Rdict,
    last_level: BottommostLevelCompaction,
    start: bytes | None = None,
    end: bytes | None = None,
) -> None:
    """Compact a column family or a key range without the GIL, alongside other compactions."""
    options = CompactOptions()
    options.set_exclusive_manual_compaction(False)
    options.set_bottommost_level_compaction(last_level)
    family.compact_range(start, end, options)


def _compact_with_collection(bodies: Rdict, age_cutoff: float) -> None:
    """Compact the body column family, and rewrite this share of its blob files, oldest first.

    rocksdict cannot enable the collection for one compaction. Each change of the options holds
    the GIL for three syncs.
    """
    collecting = {
        "enable_blob_garbage_collection": "true",
        "blob_garbage_collection_age_cutoff": f"{age_cutoff:.9f}",
    }
    try:
        # RocksDB applies the options even if it then fails to save them.
        bodies.set_options(collecting)
        _compact(bodies, BottommostLevelCompaction.force_optimized())
    finally:
        bodies.set_options({"enable_blob_garbage_collection": "false"})


def _allocated_bytes(path: Path) -> int:
    status = _stat_or_none(path)
    return status.st_blocks * 512 if status else 0


def _stat_or_none(path: Path) -> os.stat_result | None:
    try:
        return path.stat()
    except FileNotFoundError:  # RocksDB deleted the file in the meantime.
        return None


def _open_error(path: Path, error: Exception) -> EngineError:
    text = " ".join(str(error).split())  # RocksDB's message may span several lines.
    if "/LOCK:" in text:
        return build_locked_error(path)
    if _UNREADABLE in text:
        return ReadFailedError(f"{path} cannot be opened, because its disk fails: {text}")
    # A corrupt CURRENT file may name a manifest that does not exist.
    is_missing = _MISSING in text and ("/MANIFEST-" in text or ".sst" in text)
    if "Corruption" in text or is_missing:
        return FileDamagedError(f"{path} cannot be opened: {text}")
    return _write_error("open", error)


def _read_error(error: Exception) -> EngineError:
    if isinstance(error, DbClosedError | KeyError):
        return StoreClosedError("the store is closed")
    if _UNREADABLE in str(error):
        return ReadFailedError(str(error))
    if "Corruption" in str(error) or _MISSING in str(error):
        return FileDamagedError(str(error))
    return DiskError(f"read: {error}")


def _write_error(operation: str, error: Exception) -> DiskError:
    text = f"{operation}: {error}"
    return NoSpaceError(text) if any(reason in text for reason in _FULL) else DiskError(text)
