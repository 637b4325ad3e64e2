"""A disk for the deterministic simulator, which loses unflushed writes and can inject faults.

SimDisk is the real Store on top of a sorted dict instead of RocksDB, so its records, keys,
checksums and write validation are those of production. The engine's test_store.py runs the same
tests on both. The disk uses no clock, randomness or I/O; the simulator chooses the faults.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import Executor, Future
from pathlib import Path

from mailraft.node.engine import keys, records
from mailraft.node.engine.backend import DiskUsage, WriteBatchBuilder
from mailraft.node.engine.errors import (
    DiskError,
    FileDamagedError,
    StoreClosedError,
)
from mailraft.node.engine.file_layout import FileLayout
from mailraft.node.engine.records import ReplicaMetadata, StoreIdentity
from mailraft.node.engine.store import NodeStore

CAPACITY_BYTES = 1 << 40


class SimDisk(NodeStore):
    """A synchronous in-memory Store that keeps only its durable data across `crash`."""

    def __init__(self, *, cluster_id: str = "sim", node: int = 1) -> None:
        self._identity = StoreIdentity(cluster_id, node)
        self._memory = MemoryBackend()
        super().__init__(self._memory, MemoryWatermark())
        self.claim(self._identity, location=f"disk of node {node}")

    # ---- fault injection -------------------------------------------------------------------------

    @property
    def unflushed_bytes(self) -> int:
        """The number of bytes that a crash could lose, which is the upper bound for
        `survive_bytes`.
        """
        return self._memory.unflushed_bytes

    def flush(self, upto: int | None = None) -> int:
        """Flush like `NodeStore.flush`, but only up to the sequence number `upto` if it is given.

        To simulate a slow flush, read `sequence` when it starts and call this method when it ends.
        """
        self._memory.flush_limit = upto
        try:
            return super().flush()
        finally:
            self._memory.flush_limit = None

    def crash(self, *, survive_bytes: int = 0) -> None:
        """Lose the unflushed writes, and reopen the store as a new process would.

        The operating system may have written some of them anyway, so the first `survive_bytes` are
        kept. A write that is cut at that point is torn, and recovery drops all of it. Earlier logs
        and views then raise StoreClosedError. After `close`, this is a restart that loses nothing.
        """
        crashed, self._memory = self._memory, self._memory.after_crash(survive_bytes)
        crashed.close()
        NodeStore.__init__(self, self._memory, self._watermark)
        self.claim(self._identity, location=f"disk of node {self._identity.node}")

    def holds_durably(self, group: int, index: int, term: int) -> bool:
        """Return whether a power failure now would leave this exact entry in the group's log.

        A compacted entry was committed, so it counts as durable.
        """
        durable = self._memory.durable
        metadata_row = durable[keys.META].values.get(keys.group_record(group))
        if metadata_row is not None and records.decode_group(metadata_row).base.index >= index:
            return True
        row = durable[keys.LOG].values.get(keys.log_entry(group, index))
        return row is not None and records.parse_entry(group, index, row).term == term

    def get_durable_metadata(self, group: int) -> ReplicaMetadata:
        """Return the metadata of a replica as a power failure now would leave it."""
        return records.decode_group(
            self._memory.durable[keys.META].values[keys.group_record(group)]
        )

    def term(self, group: int, index: int) -> int | None:
        """Return the term of a log entry, or of the log's base entry."""
        base = self._state(group).metadata.base
        return base.term if index == base.index else self.log(group).term(index)

    def damage(self, family: str, key: bytes) -> None:
        """Make every read of a row raise CorruptionError, as a failed RocksDB block checksum
        does.
        """
        self._memory.damaged.add((family, key))

    def flip_bit(self, family: str, key: bytes, bit: int) -> None:
        """Flip a bit in a row, so that only the engine's own checksums can detect it."""
        self._memory.flip_bit(family, key, bit)

    def fail_with(self, error: DiskError | None) -> None:
        """Make every write and flush raise `error` until the next `crash`."""
        self._memory.failure = error


class EmptyDisk(SimDisk):
    """An empty disk that replaces a lost one.

    The commit check still counts entries on the lost disk as durable, because they were when they
    were committed. The other checks then show whether losing them does any harm.
    """

    def __init__(self, lost: SimDisk, *, node: int) -> None:
        super().__init__(node=node)
        self._lost = lost

    def holds_durably(self, group: int, index: int, term: int) -> bool:
        held = super().holds_durably(group, index, term)
        return held or self._lost.holds_durably(group, index, term)


class MemoryWatermark:
    """An in-memory implementation of backend.Watermark that never fails and survives crashes."""

    def __init__(self) -> None:
        self.sequence: int | None = None
        self.pending = False

    def record(self, sequence: int, *, force: bool = False) -> None:
        self.sequence = max(sequence, self.sequence or 0)

    def request_rewrite(self) -> None:
        """Do nothing, because memory is never damaged."""

    def close(self) -> None:
        """Do nothing, because there is no resource to release."""


class MemoryBatch:
    def __init__(self) -> None:
        self.steps: list[tuple[str, str, bytes, bytes]] = []

    def put(self, family: str, key: bytes, value: bytes) -> None:
        self.steps.append(("put", family, key, value))

    def put_all(self, family, keys, values) -> None:
        for key, value in zip(keys, values, strict=True):
            self.put(family, key, value)

    def delete(self, family: str, key: bytes) -> None:
        self.steps.append(("delete", family, key, b""))

    def delete_range(self, family: str, start: bytes, end: bytes) -> None:
        if start < end:
            self.steps.append(("delete_range", family, start, end))

    @property
    def size_bytes(self) -> int:
        return sum(len(key) + len(value) + 8 for _, _, key, value in self.steps)


class SortedRows:
    """One column family, stored as a dict and a sorted list of its keys."""

    def __init__(self, values: dict[bytes, bytes] | None = None) -> None:
        self.values = dict(values or {})
        self.order = sorted(self.values)

    def apply_step(self, step: str, key: bytes, value: bytes) -> None:
        if step == "put":
            if key not in self.values:
                insort(self.order, key)
            self.values[key] = value
        elif step == "delete":
            if self.values.pop(key, None) is not None:
                del self.order[bisect_left(self.order, key)]
        else:
            low, high = bisect_left(self.order, key), bisect_left(self.order, value)
            for deleted in self.order[low:high]:
                del self.values[deleted]
            del self.order[low:high]


Families = dict[str, SortedRows]


def _apply_batch(families: Families, batch: MemoryBatch) -> None:
    for step, family, key, value in batch.steps:
        families[family].apply_step(step, key, value)


def _copy(families: Families) -> Families:
    return {family: SortedRows(families[family].values) for family in keys.COLUMN_FAMILIES}


class MemoryPinned:
    """A point-in-time view of a column family, implemented as a copy of its rows."""

    def __init__(self, pairs: list[tuple[bytes, bytes]]) -> None:
        self._pairs = pairs

    def rows(
        self, start: bytes, end: bytes, limit: int, *, reverse: bool = False
    ) -> list[tuple[bytes, bytes]]:
        matching = self._pairs[
            bisect_left(self._pairs, (start,)) : bisect_left(self._pairs, (end,))
        ]
        return (matching[::-1] if reverse else matching)[:limit]


class InlineExecutor(Executor):
    """Runs each function at once, because threads would make a simulation nondeterministic."""

    def submit(self, function, /, *args, **kwargs):
        future = Future()
        future.set_result(function(*args, **kwargs))
        return future


class MemoryBackend:
    """An in-memory backend.Backend. Readers see `live`, and a crash leaves only `durable`."""

    readers: Executor = InlineExecutor()
    stalled_s = 0.0

    def __init__(self) -> None:
        self.live: Families = {family: SortedRows() for family in keys.COLUMN_FAMILIES}
        self.durable = _copy(self.live)
        self.damaged: set[tuple[str, bytes]] = set()
        self.on_damage: Callable[[FileDamagedError], None] = lambda _: None
        self.failure: DiskError | None = None
        self.flush_limit: int | None = None
        self.closed = False
        self._sequence = 0
        self._durable_sequence = 0
        self._unflushed: list[tuple[int, MemoryBatch]] = []

    @property
    def sequence(self) -> int:
        self._check_open()
        return self._sequence

    @property
    def unflushed_bytes(self) -> int:
        return sum(batch.size_bytes for _, batch in self._unflushed)

    def get(self, family: str, key: bytes) -> bytes | None:
        self._check_open()
        self._check_intact(family, key)
        return self.live[family].values.get(key)

    def get_many(self, family: str, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.get(family, key) for key in keys]

    def scan(
        self, family: str, start: bytes, end: bytes, *, reverse: bool = False, prefix_bytes: int = 0
    ) -> Iterator[tuple[bytes, bytes]]:
        self._check_open()
        rows = self.live[family]
        matching = rows.order[bisect_left(rows.order, start) : bisect_left(rows.order, end)]
        if reverse:
            matching.reverse()
        found = self._walk(family, [(key, rows.values[key]) for key in matching])
        return ((key[prefix_bytes:], value) for key, value in found)

    def scan_bulk(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.scan(family, start, end)

    def pin(self, family: str, end: bytes, *, bulk: bool = False) -> MemoryPinned:
        return MemoryPinned(list(self.scan(family, b"", end)))

    def batch(self) -> MemoryBatch:
        self._check_open()
        return MemoryBatch()

    def write(self, batch: WriteBatchBuilder) -> int:
        assert isinstance(batch, MemoryBatch)
        self._check_open()
        self._check_works()
        if batch.steps:
            self._sequence += len(batch.steps)
            self._unflushed.append((self._sequence, batch))
            _apply_batch(self.live, batch)
            self.damaged.difference_update(
                (family, key) for step, family, key, _ in batch.steps if step in ("put", "delete")
            )
        return self._sequence

    def flush(self) -> int:
        self._check_open()
        self._check_works()
        limit = self._sequence if self.flush_limit is None else self.flush_limit
        kept = [(sequence, batch) for sequence, batch in self._unflushed if sequence > limit]
        for sequence, batch in self._unflushed[: len(self._unflushed) - len(kept)]:
            _apply_batch(self.durable, batch)
            self._durable_sequence = sequence
        self._unflushed = kept
        return self._durable_sequence

    def copy_to(self, path: Path) -> None:
        raise AssertionError(f"a simulated disk cannot be copied to {path}")

    def drop_tables(self) -> None:
        """Do nothing, because no earlier release has used this disk."""

    def usage(self) -> DiskUsage:
        return DiskUsage(CAPACITY_BYTES, CAPACITY_BYTES - self.approximate_bytes())

    def evict_cached_blocks(self) -> Generator[None]:
        """Take no steps, because there is no block cache."""
        yield from ()

    def collect_garbage(self, share: float) -> bool:
        """Return False, because deleted rows take no space in memory."""
        return False

    def compact_range(self, family: str, start: bytes, end: bytes) -> None:
        """Do nothing, because deleted rows take no space in memory."""

    def flush_memtables(self) -> None:
        """Do nothing, because there are no memtables."""

    def compact(self) -> None:
        """Do nothing, because deleted rows take no space in memory."""

    def read_layout(self, family: str) -> FileLayout:
        return FileLayout((), ())

    def statistics(self, names: Sequence[str]) -> dict[str, dict[str, int]]:
        return {}

    def approximate_bytes(self) -> int:
        return sum(
            len(key) + len(value)
            for rows in self.live.values()  # tidy: a plain dict
            for key, value in rows.values.items()  # tidy: a plain dict
        )

    def close(self) -> None:
        self.closed = True

    def after_crash(self, survive_bytes: int) -> MemoryBackend:
        """Return the backend after a crash: flushed writes, and complete ones in
        `survive_bytes`.
        """
        recovered = MemoryBackend()
        recovered.live = _copy(self.durable)
        recovered.damaged = set(self.damaged)
        recovered._sequence = self._durable_sequence
        for sequence, batch in self._unflushed:
            survive_bytes -= batch.size_bytes
            if survive_bytes < 0:
                break
            recovered._sequence = sequence
            _apply_batch(recovered.live, batch)
        recovered._durable_sequence = recovered._sequence
        # RocksDB's recovery writes what it finds into synced tables, so it is durable before any
        # read.
        recovered.durable = _copy(recovered.live)
        return recovered

    def flip_bit(self, family: str, key: bytes, bit: int) -> None:
        for rows in (self.live[family], self.durable[family]):
            if key in rows.values:
                value = bytearray(rows.values[key])
                value[bit // 8] ^= 1 << bit % 8
                rows.values[key] = bytes(value)

    def _walk(self, family: str, pairs: list[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        for key, value in pairs:
            self._check_open()
            self._check_intact(family, key)
            yield key, value

    def _check_open(self) -> None:
        if self.closed:
            raise StoreClosedError("the store was closed, or its machine has crashed")

    def _check_intact(self, family: str, key: bytes) -> None:
        if (family, key) in self.damaged:
            message = f"damaged row {key.hex()} in {family}"
            error = FileDamagedError(message, key if family == keys.BODY else b"")
            self.on_damage(error)
            raise error

    def _check_works(self) -> None:
        if self.failure is not None:
            raise self.failure
