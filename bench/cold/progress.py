"""Prints the progress of the cold storage benchmark."""

from __future__ import annotations

import time

_START_S = time.monotonic()


def report(text: str) -> None:
    """Print a line with the time since the benchmark started."""
    print(f"{time.monotonic() - _START_S:5.0f} s  {text}", flush=True)


class Progress:
    """Prints a line whenever another tenth of a phase is complete."""

    def __init__(self, verb: str, total_bytes: int) -> None:
        self._verb, self._total_bytes = verb, total_bytes
        self._done_bytes = 0

    def add(self, size_bytes: int) -> None:
        """Record that this many more bytes have been processed."""
        before = 10 * self._done_bytes // self._total_bytes
        self._done_bytes += size_bytes
        if before < 10 * self._done_bytes // self._total_bytes:
            report(f"{self._verb} {self._done_bytes / 1e6:,.0f} MB")
