"""Remembers when the last backup was completed, which otherwise only the backup store knows."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path

from mailraft.common import private_files

FILE_NAME = "last-backup"
_DIGITS_MAX = 18  # The time must fit into an int64.


class LastBackupTime:
    """The time in a node's data directory. It is only displayed, so a damaged file counts as 0."""

    def __init__(self, directory: Path) -> None:
        self._path, self._mutex = directory / FILE_NAME, threading.Lock()
        self._time_ms = 0
        self._recorded_s: float | None = None  # This is a monotonic time.
        with suppress(OSError):
            if (text := self._path.read_bytes()).isdigit() and len(text) <= _DIGITS_MAX:
                self._time_ms = int(text)

    @property
    def time_ms(self) -> int:
        """The time of the last backup. One from a clock that was ahead is corrected, or else 0."""
        now_ms = time.time_ns() // 1_000_000
        if self._time_ms > now_ms:
            if self._recorded_s is None:
                return 0
            return now_ms - int((time.monotonic() - self._recorded_s) * 1000)
        return self._time_ms

    def record(self, time_ms: int) -> None:
        """Store the time durably. This method blocks. Raises OSError."""
        with self._mutex:
            private_files.replace(self._path, str(time_ms).encode())
            self._time_ms = time_ms
            self._recorded_s = time.monotonic()
