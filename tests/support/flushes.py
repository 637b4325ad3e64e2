"""Records the calls of fsync, to determine which files would survive a power failure."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock


class Flushes:
    """The content of files and the entries of directories when they were last flushed."""

    def __init__(self) -> None:
        self._contents: dict[int, bytes] = {}
        self._entries: dict[int, dict[str, int]] = {}

    def record(self, descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}")
        if path.is_dir():
            entries = {each.name: each.lstat().st_ino for each in path.iterdir()}
            self._entries[path.stat().st_ino] = entries
        else:
            self._contents[path.stat().st_ino] = path.read_bytes()

    def has_content(self, path: Path) -> bool:
        """Return whether the content of a file was flushed, whatever became of its name."""
        return self._contents.get(path.stat().st_ino) == path.read_bytes()

    def has_name(self, path: Path) -> bool:
        """Return whether the entry of a file in its directory was flushed."""
        return self._entries.get(path.parent.stat().st_ino, {}).get(path.name) == path.stat().st_ino

    def is_durable(self, path: Path, *, below: Path) -> bool:
        """Return whether a file and the entries that lead to it from a directory were flushed."""
        steps = [each for each in (path, *path.parents) if below in each.parents]
        return self.has_content(path) and all(map(self.has_name, steps))

    def list_unflushed(self, root: Path) -> list[Path]:
        """Return what a power failure could change below a directory, including removed files."""
        found = []
        for path in (root, *root.rglob("*")):
            if path.is_symlink():
                continue
            if path.is_dir():
                entries = {each.name: each.lstat().st_ino for each in path.iterdir()}
                flushed = self._entries.get(path.stat().st_ino, {})
                if flushed != entries:
                    found += (path / name for name, _ in flushed.items() ^ entries.items())
            elif self._contents.get(path.stat().st_ino, b"") != path.read_bytes():
                found.append(path)
        return found


@contextmanager
def record_flushes() -> Iterator[Flushes]:
    """Replace fsync within the block."""
    flushes = Flushes()
    with mock.patch.object(os, "fsync", flushes.record):
        yield flushes
