"""The wall clocks of a simulation."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from tests.sim.disasters.processes import get_process

from mailraft.client.ids import request_ids

START_MS = 1_800_000_000_000
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS


class SimulatedWallClock:
    """Replaces the system's wall clock with `now_ms`."""

    now_ms: int

    def _time_ns(self) -> int:
        return self.now_ms * 1_000_000

    def _time(self) -> float:
        return self.now_ms / 1000

    @contextmanager
    def patch_system_time(self) -> Iterator[None]:
        """Patch the system's wall clock to return this time."""
        with (
            mock.patch.object(time, "time_ns", self._time_ns),
            mock.patch.object(time, "time", self._time),
            # Request ID timestamps never decrease within a process, and another history may have
            # advanced them.
            mock.patch.object(request_ids, "_time_ms", 0),
        ):
            yield


class HistoryClock(SimulatedWallClock):
    """The wall clocks of all hosts of a history, which follow the virtual time of an event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._origin_ms = START_MS - int(loop.time() * 1000)
        self._latest_ms = START_MS
        self.node_errors_ms: dict[int, int] = {}
        self.operator_error_ms = 0  # The error on the host of the clients and the backups.

    @property
    def true_ms(self) -> int:
        return self._origin_ms + int(self._loop.time() * 1000)

    @property
    def is_wrong(self) -> bool:
        return bool(self.node_errors_ms or self.operator_error_ms)

    @property
    def latest_ms(self) -> int:
        """The highest value that `true_ms` has ever had."""
        return max(self._latest_ms, self.true_ms)

    @property
    def now_ms(self) -> int:
        """The time on the host of the calling process."""
        number = get_process().number
        if number:
            return self.true_ms + self.node_errors_ms.get(number, 0)
        return self.true_ms + self.operator_error_ms

    def skip_ms(self, duration_ms: int) -> None:
        """Let time pass as if all hosts were suspended, which costs no heartbeats."""
        self._loop.skip(duration_ms / 1000)

    def jump_ms(self, by_ms: int) -> None:
        """Set all wall clocks forward or back, without a change of the monotonic clocks."""
        self._latest_ms = self.latest_ms
        self._origin_ms += by_ms
