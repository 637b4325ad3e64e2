"""Folders of nodes whose RocksDB is a sorted dict in memory.

A store opens two hundred times as fast. What is left out: RocksDB itself; the engine's own tests
hold both backends to the same promises. A file in the place of the database names its rows, so that
it can be moved aside, copied and found again as a database can.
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
    """In place of RocksBackend: finds what was flushed there before."""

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
    """As Copies reads a store that was set aside, but in this process."""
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
    """A folder for all of a history; stores that are opened while the block runs lie in memory."""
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
