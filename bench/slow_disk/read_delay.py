"""Delays the file reads of other processes, and counts them."""

from __future__ import annotations

import struct
import subprocess
from pathlib import Path
from typing import NamedTuple

_LAYOUT = struct.Struct("QQQ")


class ReadCounts(NamedTuple):
    """The delayed reads of all processes, and those of them that stopped an event loop."""

    total: int
    blocking: int


class ReadDelay:
    """Builds read_delay.c, which affects the processes that are started with `environment`."""

    def __init__(self, directory: Path) -> None:
        library = directory / "read_delay.so"
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)
        self._path = directory / "read_delay.counters"
        self._path.write_bytes(bytes(_LAYOUT.size))
        self.environment = {"LD_PRELOAD": str(library), "READ_DELAY_FILE": str(self._path)}

    def reset(self, delay_ms: int) -> None:
        """Set the delay of each read, and start counting from zero."""
        with self._path.open("r+b") as file:
            file.write(_LAYOUT.pack(delay_ms * 1000, 0, 0))

    def count(self) -> ReadCounts:
        _, total, blocking = _LAYOUT.unpack(self._path.read_bytes())
        return ReadCounts(total, blocking)
