"""The simulated wall clock of a disaster history."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from mailraft.client.ids import request_ids

START_MS = 1_800_000_000_000


class SimulatedWallClock:
    """A wall clock that advances only when the simulation changes it."""

    def __init__(self) -> None:
        self.now_ms = self.latest_ms = START_MS  # The clock has never shown a later time.
        self.elapsed_ms = 0  # This never decreases, like a monotonic clock.

    def advance_ms(self, for_ms: int) -> None:
        self.now_ms += for_ms
        self.latest_ms = max(self.latest_ms, self.now_ms)
        self.elapsed_ms += max(0, for_ms)

    def _time_ns(self) -> int:
        return self.now_ms * 1_000_000

    def _time(self) -> float:
        return self.now_ms / 1000

    @contextmanager
    def patch_system_time(self) -> Iterator[None]:
        """Patch the system's wall clock to return this time. Monotonic clocks keep running."""
        with (
            mock.patch.object(time, "time_ns", self._time_ns),
            mock.patch.object(time, "time", self._time),
            # Request ID timestamps never decrease within a process, and another history may have
            # advanced them.
            mock.patch.object(request_ids, "_time_ms", 0),
        ):
            yield
