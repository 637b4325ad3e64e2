"""Remembers when the last backup was completed, which otherwise only the backup store knows."""

from __future__ import annotations

import threading
from contextlib import suppress
from pathlib import Path

from mailraft.common import private_files

FILE_NAME = "last-backup"
_DIGITS_MAX = 18  # The time must fit into an int64.


class LastBackupTime:
    """The time in a node's data directory. It is only displayed, so a damaged file counts as 0."""

    def __init__(self, directory: Path) -> None:
        self._path, self._mutex = directory / FILE_NAME, threading.Lock()
        self.time_ms = 0
        with suppress(OSError):
            if (text := self._path.read_bytes()).isdigit() and len(text) <= _DIGITS_MAX:
                self.time_ms = int(text)

    def record(self, time_ms: int) -> None:
        """Store the time durably. This method blocks. Raises OSError."""
        with self._mutex:
            private_files.replace(self._path, str(time_ms).encode())
            self.time_ms = time_ms
