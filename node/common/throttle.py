"""Limits the rate of background work, and lowers the rate while the event loop lags.

Snapshots, backups and audits share a node's event loop and disk with the RPCs that it serves. Event
loop lag adds to the latency of every RPC, so it is the signal for slowing down.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable

LAG_PERIOD_S = 0.1
LAG_SAMPLES = 50  # The metric reports the worst lag of the last five seconds.

# The highest rate allowed for each kind of background work on a node.
BYTES_PER_S = 64 * 1024 * 1024
# Lag up to this value has no effect. Above it, the rate is inversely proportional to the lag.
LAG_TOLERATED_MS = 50.0
# The rate never drops below this fraction, because repairs must finish even under load.
SHARE_MIN = 1 / 16
RECENT_LAG_WINDOW_S = 1.0


class LoopLag:
    """Measures how late the event loop runs, a delay that adds to the latency of every RPC.

    The node's timer reports its wake-ups. Each sample is the worst lag of one period.
    """

    def __init__(self) -> None:
        self._next_sample_s = float("-inf")
        self._lag_samples_s: deque[float] = deque(maxlen=LAG_SAMPLES)
        self._expected_wakeup_s = float("inf")

    def expect_wakeup(self, delay_s: float) -> None:
        self._expected_wakeup_s = time.monotonic() + delay_s

    def record_wakeup(self) -> None:
        now_s = time.monotonic()
        lag_s = max(0.0, now_s - self._expected_wakeup_s)
        if now_s >= self._next_sample_s:
            self._next_sample_s = now_s + LAG_PERIOD_S
            self._lag_samples_s.append(lag_s)
        else:
            self._lag_samples_s[-1] = max(self._lag_samples_s[-1], lag_s)

    def get_worst_lag_ms(self, within_s: float) -> float:
        """Return the worst lag of the last `within_s` seconds, including a stall in progress."""
        latest = list(self._lag_samples_s)[-1 - int(within_s / LAG_PERIOD_S) :]
        return max([*latest, time.monotonic() - self._expected_wakeup_s]) * 1000

    def recent_lag_ms(self) -> float:
        """Return the worst lag of the last second, which is what throttles background work."""
        return self.get_worst_lag_ms(RECENT_LAG_WINDOW_S)

    @property
    def worst_ms(self) -> int:
        return int(max(self._lag_samples_s, default=0.0) * 1000)


class Throttle:
    """Sleeps between the steps of background work to limit its rate.

    `bytes_per_s` is the rate while the event loop does not lag; 0 or a value above BYTES_PER_S
    means BYTES_PER_S. `lag_ms` returns the current event loop lag.
    """

    def __init__(self, lag_ms: Callable[[], float], bytes_per_s: int = 0) -> None:
        self._lag_ms = lag_ms
        self._resume_at_s = 0.0
        self.set_rate(bytes_per_s)

    def set_rate(self, bytes_per_s: int) -> None:
        self._bytes_per_s = min(bytes_per_s or BYTES_PER_S, BYTES_PER_S)

    async def pace(self, size_bytes: int, rows: int = 0, rows_per_s: int = 1) -> None:
        """Sleep as long as `size_bytes` or `rows` take at the current rate, whichever is longer."""
        share = max(SHARE_MIN, min(1.0, LAG_TOLERATED_MS / max(self._lag_ms(), 1.0)))
        duration_s = max(size_bytes / self._bytes_per_s, rows / rows_per_s) / share
        now = time.monotonic()
        self._resume_at_s = max(self._resume_at_s, now) + duration_s
        # Sleep even if the delay is zero, so that other tasks can run between two steps.
        await asyncio.sleep(self._resume_at_s - now)
