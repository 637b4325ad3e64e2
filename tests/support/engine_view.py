"""A View backed by RocksDB that also keeps the applied entries in its log, as a node does."""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from engine_machines import GROUP, RocksMachine, append, create_machine
from mailraft.node.common.interfaces import (
    ApplyWrite,
    CompactLog,
    Effect,
    Entry,
    InstallSnapshot,
    LogBase,
)


class EngineView:
    """The RocksDB counterpart of DictView. Append each entry before applying its effects."""

    def __init__(self) -> None:
        self._entry: Entry | None = None
        self._open()

    def _open(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="mailraft-")
        machine = create_machine("rocksdb", Path(self._directory.name))
        assert isinstance(machine, RocksMachine)
        self.machine = machine

    def append_entry(self, entry: Entry) -> None:
        """Append an entry to the log."""
        self.machine.store.write([append(entry)])
        self._entry = entry

    def get(self, key: bytes) -> bytes | None:
        return self.machine.store.view(GROUP).get(key)

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        return self.machine.store.view(GROUP).get_many(row_keys)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self.machine.store.view(GROUP).scan(start, end, reverse=reverse)

    def apply(self, effects: Iterable[Effect]) -> None:
        entry, self._entry = self._entry, None
        assert entry is not None
        self.machine.store.write([ApplyWrite(GROUP, entry.index, entry.term, tuple(effects))])

    def body(self, index: int, ordinal: int) -> bytes | None:
        return self.machine.store.body(GROUP, index, ordinal)

    def compact(self) -> None:
        """Remove all applied entries from the log."""
        store = self.machine.store
        index, term, _ = store.applied(GROUP)
        configuration = store.load(GROUP).base.configuration
        store.write([CompactLog(GROUP, LogBase(index, term, configuration))])

    def restart(self) -> None:
        self.machine.restart()

    def move(self) -> None:
        """Move the data to a new, empty store through a snapshot, as a shard move does."""
        old_store, directory = self.machine.store, self._directory
        old_store.flush()
        source = old_store.snapshot(GROUP)
        packs = list(source.packs())
        assert source.totals is not None
        self._open()
        store = self.machine.store
        generation = store.reserve_generation(GROUP)
        store.flush()
        sink = store.receive(GROUP, generation)
        for pack in packs:
            sink.add(pack)
        sink.finish(source.totals, source.applied)
        applied = source.applied
        base = LogBase(applied.index, applied.term, old_store.load(GROUP).base.configuration)
        store.write([InstallSnapshot(GROUP, generation, base, applied.digest)])
        del source  # the snapshot source holds a view of the old store
        old_store.close()
        directory.cleanup()

    def close(self) -> None:
        self.machine.store.close()
        self._directory.cleanup()
