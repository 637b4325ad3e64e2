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
from mailraft.node.engine.files.kept_store import KeptStore
from mailraft.node.repair import copies, copy_reader

MEMORY = Path("/dev/shm")
_NAME = "rows"

_rows: dict[str, MemoryBackend] = {}


class FolderBackend(MemoryBackend):
    """A replacement for RocksBackend that reopens the rows last flushed at the same path."""

    def __init__(self, path: Path, _options: object = None, *, read_only: bool = False) -> None:
        super().__init__()
        name = path / _NAME
        if name.exists():
            self._take(_rows[name.read_text()].after_crash(0))
        if not read_only:
            self._keep(path)

    def copy_to(self, path: Path) -> None:
        copy = FolderBackend(path)
        copy._take(self.after_crash(self.unflushed_bytes))

    def _take(self, found: MemoryBackend) -> None:
        self.live, self.durable = found.live, found.durable
        self._sequence = self._durable_sequence = found._sequence

    def _keep(self, path: Path) -> None:
        path.mkdir(parents=True, exist_ok=True)
        number = str(len(_rows))
        _rows[number] = self
        (path / _NAME).write_text(number)


async def _read(database: Path, *which: str) -> AsyncGenerator[tuple[int, bytes], None]:
    """Read a quarantined store as the repair code does, but without starting a subprocess."""
    frames: list[tuple[int, bytes]] = []
    kept = KeptStore(database)

    def write(kind: int, data: bytes) -> None:
        frames.append((kind, data))

    if which:
        copy_reader.send(kept, int(which[0]), int(which[1]), write)
    else:
        copy_reader.survey(kept, write)
    for each in frames:
        yield each


@contextmanager
def in_memory() -> Iterator[Path]:
    """Yield a temporary directory for one history; stores opened meanwhile are held in memory."""
    parent = MEMORY if MEMORY.is_dir() else None
    _rows.clear()
    with (
        tempfile.TemporaryDirectory(prefix="mailraft-disasters-", dir=parent) as name,
        mock.patch.object(store, "RocksBackend", FolderBackend),
        mock.patch.object(kept_store, "RocksBackend", FolderBackend),
        mock.patch.object(copies, "_read", _read),
    ):
        yield Path(name)
    _rows.clear()
