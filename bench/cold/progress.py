"""Prints the progress of the cold storage benchmark."""

from __future__ import annotations

import os
import time

from bench.harness import cpu_s

_START_S = time.monotonic()


def report(text: str) -> None:
    """Print a line with the elapsed time, and the CPU time of all processes so far."""
    elapsed_s, used_s = time.monotonic() - _START_S, cpu_s([os.getpid()])
    print(f"{elapsed_s:5.0f} s (CPU {used_s:4.0f} s)  {text}", flush=True)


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
