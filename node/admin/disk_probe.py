"""Tests a node's disk with a small synced write, because an idle node writes nothing else."""

from __future__ import annotations

import errno
import math
import os
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

PROBE_INTERVAL_S = 10.0


class DiskProbe:
    """Runs at most one test write at a time, off the event loop."""

    def __init__(self, directory: Path, now_s: Callable[[], float]) -> None:
        self._directory = directory
        self._now_s = now_s
        self._started_s = -math.inf
        self.is_running = False
        self.error = ""  # Why the last write failed.
        self._duration_s: float | None = None

    @property
    def running_s(self) -> float:
        """The time that the write in progress has taken so far, or 0 if there is none."""
        return self._now_s() - self._started_s if self.is_running else 0.0

    def take_duration_s(self) -> float | None:
        """Return the duration of the last successful write, but only once."""
        if self.is_running:
            return None
        duration_s = self._duration_s
        self._duration_s = None
        return duration_s

    def start_if_due(self) -> None:
        if self._now_s() - self._started_s >= PROBE_INTERVAL_S:
            self.start()

    def start(self) -> None:
        """Start a write, unless one is in progress."""
        if self.is_running:
            return
        self._started_s = self._now_s()
        self.is_running = True
        # The thread of an executor would keep the process from exiting while the disk hangs.
        threading.Thread(target=self._write, name="disk probe", daemon=True).start()

    def _write(self) -> None:
        try:
            with tempfile.TemporaryFile(dir=self._directory, buffering=0) as file:
                file.write(b"\0")
                os.fdatasync(file.fileno())
        except OSError as error:
            # A full disk has its own alarm, and its node must keep serving reads and deletions.
            self.error = "" if error.errno == errno.ENOSPC else error.strerror or str(error)
        else:
            self.error = ""
            self._duration_s = self._now_s() - self._started_s
        finally:
            self.is_running = False
