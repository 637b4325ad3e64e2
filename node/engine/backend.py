"""The interface of an ordered key-value store, as a set of protocols without I/O.

RocksDB (rocks.py) and the disk of the deterministic simulator both implement it. They store the
same records under the same keys, so the simulator tests the code that runs in production.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.file_layout import FileLayout


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """The size and free space of a whole file system, which other processes may also fill."""

    total_bytes: int
    free_bytes: int  # The space that is available to this process.

    @property
    def used_ratio(self) -> float:
        return 1 - self.free_bytes / self.total_bytes if self.total_bytes else 1.0


class WriteBatchBuilder(Protocol):
    """A list of changes that are written atomically and in order."""

    def put(self, family: str, key: bytes, value: bytes) -> None: ...

    def put_all(self, family: str, keys: Iterable[bytes], values: Iterable[bytes]) -> None:
        """Add a put for each key and its value, which is faster than separate `put` calls."""

    def delete(self, family: str, key: bytes) -> None: ...

    def delete_range(self, family: str, start: bytes, end: bytes) -> None:
        """Delete every key with start <= key < end. An empty or reversed range deletes nothing."""


class PinnedRows(Protocol):
    """A point-in-time view of a column family, valid as long as a reference to it is held."""

    def rows(
        self, start: bytes, end: bytes, limit: int, *, reverse: bool = False
    ) -> list[tuple[bytes, bytes]]:
        """Return the first `limit` pairs with start <= key < end. Raises CorruptionError."""


class Backend(Protocol):
    """An ordered key-value store in which a read sees every earlier write, flushed or not.

    `on_damage` is called when a corrupt file is found, before the call that found it raises.
    """

    on_damage: Callable[[FileDamagedError], None]
    readers: Executor  # The threads for long reads, for which `close` waits.

    @property
    def stalled_s(self) -> float:
        """The total time for which bulk reads have waited for the disk while holding the GIL."""

    @property
    def sequence(self) -> int:
        """The sequence number of the latest write. It decreases only after a crash."""

    @property
    def closed(self) -> bool: ...

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None. Raises CorruptionError if the data is corrupt."""

    def get_many(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the value of each key in order, at a lower cost than separate `get` calls."""

    def scan(
        self, family: str, start: bytes, end: bytes, *, reverse: bool = False, prefix_bytes: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs with start <= key < end, as they are at the time of this call.

        The keys are returned without their first `prefix_bytes` bytes. Corrupt data raises
        CorruptionError; the scan never silently ends early.
        """

    def scan_bulk(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Scan like `scan` for background work, with readahead, and add to `stalled_s`."""

    def pin(self, family: str, end: bytes, *, bulk: bool = False) -> PinnedRows:
        """Return a point-in-time view of the rows with key < end. `bulk` is as in `scan_bulk`."""

    def batch(self) -> WriteBatchBuilder: ...

    def write(self, batch: WriteBatchBuilder) -> int:
        """Write a batch without fsync, and return the new sequence number.

        Batches are written in the order of the calls. Raises DiskError.
        """

    def flush(self) -> int:
        """Make all earlier writes durable, and return the last durable sequence number.

        Raises DiskError.
        """

    def drop_tables(self) -> None:
        """Delete the tables of a snapshot that release 0.7.0 or earlier has not ingested."""

    def usage(self) -> DiskUsage: ...

    def approximate_bytes(self) -> int:
        """Return the approximate disk space that the store's files occupy."""

    def evict_cached_blocks(self) -> Generator[None]:
        """Empty the block cache in short steps, and yield after each of them.

        Blocks that are pinned or in use stay cached. The caller must close the generator.
        """

    def collect_garbage(self, share: float) -> bool:
        """Run one step of reclaiming the disk space of deleted message bodies.

        The step runs only if deleted bodies exceed the fraction `share` of all bodies. Returns True
        if it did any work, in which case more may remain. The call blocks on the disk for seconds,
        and raises DiskError.
        """

    def compact_range(self, family: str, start: bytes, end: bytes) -> None:
        """Rewrite the tables of a key range without their deleted rows.

        The call blocks on the disk, and raises DiskError.
        """

    def rewrite_range(self, family: str, start: bytes, end: bytes) -> None:
        """Like `compact_range`, but also rewrite the last level where nothing is merged into it."""

    def rewrite_blob_files(self, count: int) -> bool:
        """Rewrite up to `count` of the oldest blob files, and return False if none fits the disk.

        The call blocks on the disk, and raises DiskError.
        """

    def suspend_compactions(self, family: str, *, is_suspended: bool) -> None:
        """Suspend or resume all compactions of a column family. Raises DiskError."""

    def read_layout(self, family: str) -> FileLayout:
        """Return the current files of a column family."""

    def measure_wal_bytes(self) -> int:
        """Return the size of the write-ahead log. The call lists the directory."""

    def shares_files(self) -> bool:
        """Return whether a checkpoint links to the files, so that rewriting them frees nothing."""

    def flush_memtables(self) -> None:
        """Write the memtables to tables. The call blocks on the disk, and raises DiskError."""

    def compact(self) -> None:
        """Flush the memtables and rewrite all tables without their deleted rows.

        This also removes the write-ahead log, and the blob files without a live body. The call
        blocks on the disk, and raises DiskError.
        """

    def copy_to(self, path: Path) -> None:
        """Create a checkpoint of the store in `path`, a new directory on the same file system.

        The checkpoint shares immutable files with the store. Raises DiskError.
        """

    def statistics(self, names: Sequence[str]) -> dict[str, dict[str, int]]:
        """Return the named statistics for each column family, without accessing the disk."""

    def close(self) -> None: ...


class Watermark(Protocol):
    """Records, outside the backend, the backend's last durable sequence number."""

    @property
    def sequence(self) -> int | None:
        """The highest sequence number recorded as durable, or None if none was ever recorded."""

    @property
    def pending(self) -> bool:
        """Whether the last flush is not recorded yet, so that `record` must be called again
        later.
        """

    def record(self, sequence: int, *, force: bool = False) -> None:
        """Record a durable sequence number.

        Unless `force` is set, the write is skipped if the previous one was very recent. Raises
        DiskError.
        """

    def request_rewrite(self) -> None:
        """Make the next `record` write the whole watermark again, because it is damaged."""

    def close(self) -> None: ...
