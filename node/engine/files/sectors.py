"""Reads files in which the disk fails to read some sectors. All functions block on the disk."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

SECTOR_BYTES: Final = 4096
_CHUNK_BYTES: Final = 1024 * 1024
# RocksDB skips zeros in a write-ahead log, whereas these bytes fail the checksum of a record.
_FILLER: Final = b"\x01"


def read_each(file: int | None, size_bytes: int) -> Iterator[bytes | OSError]:
    """Yield each sector, or the error of a sector that the disk cannot read."""
    for start in range(0, size_bytes, _CHUNK_BYTES):
        end = min(start + _CHUNK_BYTES, size_bytes)
        try:
            chunk = read(file, start, end - start)
        except OSError:
            chunk = b""
        for offset in range(start, end, SECTOR_BYTES):
            sector_bytes = min(SECTOR_BYTES, end - offset)
            sector = chunk[offset - start : offset - start + sector_bytes]
            try:
                yield sector if len(sector) == sector_bytes else read(file, offset, sector_bytes)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                yield error


def read(file: int | None, offset: int, size_bytes: int) -> bytes:
    """Read a part of a file. None stands for a missing file, which has no bytes."""
    return b"" if file is None else os.pread(file, size_bytes, offset)


def salvage(path: Path) -> bytes:
    """Return the contents of a file, with a filler in place of each unreadable sector.

    Raises OSError if no sector is readable, because the whole disk may then be unavailable.
    """
    with path.open("rb", buffering=0) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        found = list(read_each(file.fileno(), size_bytes))
    if found and all(isinstance(each, OSError) for each in found):
        raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
    filler = _FILLER * SECTOR_BYTES
    return b"".join(filler if isinstance(each, OSError) else each for each in found)[:size_bytes]


def is_unreadable(path: Path) -> bool:
    """Return whether a file exists, and the disk fails to read a part of it. Raises OSError."""
    try:
        with path.open("rb", buffering=0) as file:
            found = read_each(file.fileno(), os.fstat(file.fileno()).st_size)
            return any(isinstance(each, OSError) for each in found)
    except OSError as error:
        if error.errno not in (errno.EIO, errno.ENOENT):
            raise
        return error.errno == errno.EIO
