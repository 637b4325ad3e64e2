"""Makes the reads of a file or of some sectors fail in another process, without changing them."""

from __future__ import annotations

import os
import struct
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from tests.system.faults.preloaded import compile_library

_LAYOUT = struct.Struct("QQ4096s1024s")
_SECTOR = struct.Struct("Qq")
_SECTOR_BYTES = 4096
_ENABLED = struct.Struct("Q")


def build_library(directory: Path) -> Path:
    """Compile read_errors.c into a directory, and return the path of the library."""
    return compile_library(Path(__file__).with_suffix(".c"), directory)


class ReadErrors:
    """Controls the read errors of the processes that are started with `variables`."""

    def __init__(self, library: Path, control_file: Path) -> None:
        self._control_file = control_file
        self._descriptors: list[int] = []
        control_file.write_bytes(bytes(_LAYOUT.size))
        self.variables = (f"LD_PRELOAD={library}", f"READ_ERRORS_FILE={control_file}")

    def begin(self, path: Path) -> None:
        """Fail all reads of a file from now on, and count them from zero."""
        self._write(_LAYOUT.pack(False, 0, bytes(path.resolve()), b""))
        self._write(_ENABLED.pack(True))

    def break_sectors(self, offsets: Mapping[Path, int]) -> None:
        """Make one sector of each file unreadable until it is overwritten or `end` is called."""
        sectors = b""
        for path, offset in offsets.items():
            with suppress(FileNotFoundError):  # A compaction may have deleted the file.
                # The descriptor keeps the file system from using the inode for another file.
                descriptor = os.open(path, os.O_RDONLY)
                self._descriptors.append(descriptor)
                start = offset - offset % _SECTOR_BYTES
                sectors += _SECTOR.pack(os.fstat(descriptor).st_ino, start)
        self._write(_LAYOUT.pack(False, 0, b"", sectors))
        self._write(_ENABLED.pack(True))

    def has_bad_sector(self, path: Path) -> bool:
        *_, sectors = _LAYOUT.unpack(self._control_file.read_bytes())
        with suppress(FileNotFoundError):
            return path.stat().st_ino in dict(_SECTOR.iter_unpack(sectors))
        return False

    def end(self) -> None:
        self._write(_ENABLED.pack(False))
        while self._descriptors:
            os.close(self._descriptors.pop())

    def count_failed_reads(self) -> int:
        _, failed_reads, _, _ = _LAYOUT.unpack(self._control_file.read_bytes())
        return failed_reads

    def _write(self, data: bytes) -> None:
        with self._control_file.open("r+b") as file:
            file.write(data)
