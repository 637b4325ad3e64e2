"""Measure a store's write amplification, and its disk usage after deleting half the messages.

Incompressible messages of 2 to 75 KB are appended, applied and flushed on one store, without
consensus or network. The figures include compaction and the hourly garbage collection. The
temporary directory needs three times the largest size.
"""

from __future__ import annotations

import argparse
import os
import random
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench import figures
from bench.harness import MIB
from mailraft.node.common.interfaces import (
    AppendEntries,
    ApplyWrite,
    CompactLog,
    Configuration,
    DeleteBody,
    Entry,
    EntryKind,
    LogBase,
    Put,
    replica_id,
)
from mailraft.node.engine.disk_space import GARBAGE_RATIO
from mailraft.node.engine.store import INITIAL_INDEX, NodeStore

GIB: Final = 1 << 30
GROUPS: Final = 8
MESSAGES_PER_ENTRY: Final = 16
BODY_BYTES: Final = 2_000, 75_000
ENTRIES_KEPT: Final = 500  # Log entries per group, which is close to a node's default.
COLLECT_EVERY_BYTES: Final = GIB // 4  # This corresponds to a busy hour.
SETTLE_DEADLINE_S: Final = 300.0
FAMILY: Final = "body"


class WriteCounts(NamedTuple):
    """The byte counts that were measured for one store size."""

    mail: int
    written: int
    disk: int
    disk_half: int
    written_half: int


def _written_bytes() -> int:
    """Return the bytes that this process has passed to write system calls."""
    lines = Path("/proc/self/io").read_text("ascii").splitlines()
    return int(dict(line.split(": ") for line in lines)["wchar"])


class _MessageWriter:
    """Writes messages to the Raft groups of a store in rotation."""

    def __init__(self, store: NodeStore) -> None:
        self._store, self._random = store, random.Random(7)
        self._noise = os.urandom(16 * MIB)
        self._members = Configuration(1, (replica_id(1, 1),))
        self._last = dict.fromkeys(range(1, GROUPS + 1), INITIAL_INDEX)
        self.bytes = 0
        for group in self._last:
            store.create_group(group, replica_id(1, 1), self._members)

    def add(self, size_bytes: int) -> None:
        """Add messages until their total size reaches `size_bytes`."""
        while self.bytes < size_bytes:
            for group in self._last:
                bodies = tuple(self._bodies())
                self.bytes += sum(map(len, bodies))
                entry = Entry(self._last[group] + 1, 1, EntryKind.COMMAND, bytes(200), bodies)
                rows = (Put(b"%d/%d" % (entry.index, at), bytes(300)) for at in range(len(bodies)))
                self._apply(group, entry, *rows)
            self._store.flush()

    def delete_half(self) -> None:
        """Delete each message with a probability of one half."""
        for group, last in list(self._last.items()):
            for index in range(INITIAL_INDEX + 1, last + 1):
                gone = [at for at in range(MESSAGES_PER_ENTRY) if self._random.random() < 0.5]
                entry = Entry(self._last[group] + 1, 1, EntryKind.COMMAND, bytes(50), ())
                self._apply(group, entry, *(DeleteBody(index, at) for at in gone))
            self._compact(group, self._last[group])
            self._store.flush()

    def _bodies(self) -> Iterator[bytes]:
        for _ in range(MESSAGES_PER_ENTRY):
            size = self._random.randint(*BODY_BYTES)
            start = self._random.randrange(len(self._noise) - size)
            yield self._noise[start : start + size]

    def _apply(self, group: int, entry: Entry, *effects: Put | DeleteBody) -> None:
        self._last[group] = entry.index
        self._store.write(
            [AppendEntries(group, (entry,)), ApplyWrite(group, entry.index, 1, effects)]
        )
        if not entry.index % ENTRIES_KEPT:
            self._compact(group, entry.index - ENTRIES_KEPT // 2)

    def _compact(self, group: int, index: int) -> None:
        self._store.write([CompactLog(group, LogBase(index, 1, self._members))])


def _wait_for_compaction(store: NodeStore) -> None:
    """Wait until RocksDB has no running or pending compactions."""
    names = ("rocksdb.num-running-compactions", "rocksdb.compaction-pending")
    deadline_s = time.monotonic() + SETTLE_DEADLINE_S
    while any(any(each.values()) for each in store.statistics(names).values()):  # tidy: plain dicts
        if time.monotonic() > deadline_s:
            raise TimeoutError("RocksDB did not finish compacting in time")
        time.sleep(0.1)


def _collect(store: NodeStore) -> None:
    while store.collect_garbage(GARBAGE_RATIO):
        pass


def _measure(directory: Path, sizes: Sequence[int]) -> Iterator[WriteCounts]:
    """Measure each size on a new store, because the measurement deletes messages."""
    for size in sizes:
        with tempfile.TemporaryDirectory(dir=directory) as name:
            store = NodeStore.open(Path(name) / "node", cluster_id="bench", node=1)
            try:
                yield _fill(store, size)
            finally:
                store.close()


def _fill(store: NodeStore, size: int) -> WriteCounts:
    messages, before = _MessageWriter(store), _written_bytes()
    for reached in range(COLLECT_EVERY_BYTES, size + 1, COLLECT_EVERY_BYTES):
        messages.add(reached)
        _collect(store)
    messages.add(size)
    _wait_for_compaction(store)
    written, disk = _written_bytes() - before, store.approximate_bytes()
    messages.delete_half()
    _collect(store)
    _wait_for_compaction(store)
    written_half = _written_bytes() - before - written
    return WriteCounts(messages.bytes, written, disk, store.approximate_bytes(), written_half)


def main(options: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench written", description=__doc__)
    parser.add_argument("--gib", type=float, nargs="+", default=[1, 5, 20], help="sizes to measure")
    parser.add_argument("--folder", type=Path, help="directory for the stores")
    parser.add_argument("--quick", action="store_true", help="use 64 MiB and record nothing")
    parsed = parser.parse_args(options)
    sizes = [MIB * 64] if parsed.quick else [int(each * GIB) for each in parsed.gib]
    rows = []
    for row in _measure(parsed.folder, sizes):
        rows.append(
            [
                f"{row.mail / GIB:.2f}",
                f"{row.written / row.mail:.2f}",
                f"{row.disk / row.mail:.2f}",
                f"{row.disk_half / row.mail:.2f}",
                f"{row.written_half / row.mail:.2f}",
            ]
        )
        print(*rows[-1], flush=True)
    heads = [
        "messages, GiB",
        "written per message byte",
        "on disk per message byte",
        "on disk after deleting half",
        "written during deletion",
    ]
    if not parsed.quick:
        figures.write(
            "written",
            [figures.format_provenance("make bench NAME=written"), "", *figures.table(heads, rows)],
        )
    return 0
