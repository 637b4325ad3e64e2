"""Node data directories in which an in-memory sorted dict replaces RocksDB.

This makes opening a store much faster. RocksDB itself is not exercised here, but the engine's tests
check both backends against the same contract. A small file in place of the database identifies the
rows, so the database can be quarantined, copied and reopened like a real one.
"""

from __future__ import annotations

import tempfile
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from tests.sim.disk import MemoryBackend

from mailraft.node.engine import store
from mailraft.node.engine.files import kept_store
from mailraft.node.repair import copies, copy_reader

MEMORY = Path("/dev/shm")
_NAME = "rows"

_rows: dict[str, MemoryBackend] = {}


class DirectoryMemoryBackend(MemoryBackend):
    """A replacement for RocksBackend that reopens the rows last flushed at the same path."""

    def __init__(self, path: Path, _options: object = None, *, read_only: bool = False) -> None:
        super().__init__()
        name = path / _NAME
        if name.exists():
            self._adopt_rows(_rows[name.read_text()].after_crash(0))
        if not read_only:
            self._register(path)

    def copy_to(self, path: Path) -> None:
        copy = DirectoryMemoryBackend(path)
        copy._adopt_rows(self.after_crash(self.unflushed_bytes))

    def _adopt_rows(self, source: MemoryBackend) -> None:
        self.live, self.durable = source.live, source.durable
        self.damaged = source.damaged
        self._sequence = self._durable_sequence = source._sequence

    def _register(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        number = str(len(_rows))
        _rows[number] = self
        (path / _NAME).write_text(number)
        if not (path / "IDENTITY").exists():
            (path / "IDENTITY").write_text(number)


async def _read(database: Path, *selection: str) -> AsyncGenerator[tuple[int, bytes]]:
    """Read a quarantined store as the repair code does, but without starting a subprocess."""
    frames: list[tuple[int, bytes]] = []

    def write(kind: int, data: bytes) -> None:
        frames.append((kind, data))

    copy_reader.run(database, selection, write)
    for each in frames:
        yield each


@contextmanager
def use_memory_stores() -> Iterator[Path]:
    """Yield a temporary directory for one history; stores opened meanwhile are held in memory."""
    parent = MEMORY if MEMORY.is_dir() else None
    _rows.clear()
    with (
        tempfile.TemporaryDirectory(prefix="mailraft-disasters-", dir=parent) as name,
        mock.patch.object(store, "RocksBackend", DirectoryMemoryBackend),
        mock.patch.object(kept_store, "RocksBackend", DirectoryMemoryBackend),
        mock.patch.object(copies, "_read", _read),
    ):
        yield Path(name)
    _rows.clear()
