"""Makes sectors unreadable for the Python code of this process. RocksDB can still read them."""

from __future__ import annotations

import errno
import os
from contextlib import ExitStack
from pathlib import Path

import pytest

SECTOR_BYTES = 4096


class BadSectors(ExitStack):
    """Fails the reads of a sector until all of it is overwritten, or until the block ends."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.offsets: dict[int, int] = {}  # The start of the bad sector of each inode.
        self._pread = os.pread
        self._pwrite = os.pwrite
        patch = self.enter_context(monkeypatch.context())
        patch.setattr(os, "pread", self._read)
        patch.setattr(os, "pwrite", self._write)
        patch.setattr(Path, "read_bytes", _read_whole)

    def add(self, path: Path, offset: int) -> None:
        self.enter_context(path.open("rb"))  # No other file can then get the same inode.
        self.offsets[path.stat().st_ino] = offset - offset % SECTOR_BYTES

    def _read(self, file: int, size_bytes: int, offset: int) -> bytes:
        start = self.offsets.get(os.fstat(file).st_ino)
        if start is not None and offset - SECTOR_BYTES < start < offset + size_bytes:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return self._pread(file, size_bytes, offset)

    def _write(self, file: int, data: bytes, offset: int) -> int:
        status = os.fstat(file)
        start = self.offsets.get(status.st_ino, -1)
        if offset <= start and offset + len(data) >= min(start + SECTOR_BYTES, status.st_size):
            del self.offsets[status.st_ino]
        return self._pwrite(file, data, offset)


def _read_whole(path: Path) -> bytes:
    with path.open("rb") as file:
        return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0)
