"""Measures how long the iterators of background work wait for the disk while they hold the GIL.

Readahead and prefetching make such waits rare, but cannot cover seeks and index blocks. The budget
for background work limits their share of the time (see common/throttle.py).
"""

from __future__ import annotations

import operator
import resource
import time
from collections.abc import Callable
from functools import partial
from typing import Any

STALL_MIN_S = 0.001  # A shorter call does not delay the event loop noticeably.
_get_usage = partial(resource.getrusage, getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF))


class StallMeter:
    """Adds up the durations of slow calls that have blocked."""

    def __init__(self) -> None:
        self.total_s = 0.0

    def measure(self, function: Callable[[], None]) -> None:
        calls: tuple[Any, ...] = (
            _get_usage,
            time.perf_counter,
            function,
            time.perf_counter,
            _get_usage,
        )
        # No bytecode runs between these calls, so the time excludes any wait for the GIL.
        before, start_s, _, end_s, after = map(operator.call, calls)
        # A call that was only preempted has not waited for the disk, and must not slow a repair.
        if end_s - start_s >= STALL_MIN_S and after.ru_nvcsw > before.ru_nvcsw:
            self.total_s += end_s - start_s


class TimedCursor:
    """Wraps an iterator of rocksdict, and measures the calls that can read the disk."""

    def __init__(self, cursor: Any, meter: StallMeter) -> None:
        self._cursor = cursor
        self._meter = meter
        self.valid = cursor.valid
        self.key = cursor.key
        self.value = cursor.value
        self.status = cursor.status
        self.next = partial(meter.measure, cursor.next)
        self.prev = partial(meter.measure, cursor.prev)

    def seek(self, key: bytes) -> None:
        self._meter.measure(partial(self._cursor.seek, key))

    def seek_for_prev(self, key: bytes) -> None:
        self._meter.measure(partial(self._cursor.seek_for_prev, key))
