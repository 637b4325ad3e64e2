"""Divides a node's budget for background work among the kinds of work that are running.

Snapshots, backups and audits share a node's event loop and disk with the RPCs that it serves. Event
loop lag adds to the latency of every RPC, so it is the signal for lowering their rates.

Indexing is limited by CPU time instead, because it holds the GIL. An idle node indexes at full
speed. A busy node defers the work at first, because bursts are short, and then allows it a growing
share, so that the indexes are completed under any load.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable

LAG_PERIOD_S = 0.1
LAG_SAMPLES = 50  # The metric reports the worst lag of the last five seconds.

# The highest rates allowed for each kind of background work on a node.
BYTES_PER_S = 64 * 1024 * 1024
ROWS_PER_S = 100_000
# All work together may take this many times what one kind may take. A repair therefore keeps its
# full rate beside the scrub, which can run all day.
FULL_RATE_TASKS = 2
# Lag up to this value has no effect. Above it, the rate is inversely proportional to the lag.
LAG_TOLERATED_MS = 50.0
# The rate never drops below this fraction, because repairs must finish even under load.
SHARE_MIN = 1 / 16
RECENT_LAG_WINDOW_S = 1.0

# The node counts as busy for this long after a request or an applied entry.
BUSY_S = 0.25
# The share of a busy node's CPU time for one backlog grows from the minimum to the maximum during
# RAMP_S. The maximum also applies to all backlogs together.
CPU_SHARE_MIN = 0.01
CPU_SHARE_MAX = 0.1
RAMP_S = 300.0
PAUSE_MAX_S = 10.0  # A step holds a pinned view, so even a long step is not followed by more.

# Reads that wait for the disk with the GIL held may stop a busy node's event loop for this share of
# the time. The pause that they cause is limited, because repairs must finish even on a slow disk.
STALL_SHARE = 0.03
STALL_PAUSE_MAX_S = 2.0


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


class BackgroundBudget:
    """The throughput and the CPU time that all throttles of a node share.

    `lag_ms` returns the current event loop lag, and `stalled_s` the total time for which reads of
    background work have stopped the event loop.
    """

    def __init__(
        self,
        lag_ms: Callable[[], float] = lambda: 0.0,
        stalled_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._stalled_s = stalled_s
        self._charged_stalls_s = 0.0
        self._stalls_repaid_s = -math.inf
        self._lag_ms = lag_ms
        self._throughput_repaid_s = -math.inf
        self._cpu_repaid_s = -math.inf
        self.busy_until_s = -math.inf

    def note_activity(self) -> None:
        """Record that the node is serving a request or applying an entry."""
        self.busy_until_s = time.monotonic() + BUSY_S

    def is_busy(self) -> bool:
        return time.monotonic() < self.busy_until_s

    def compute_share(self) -> float:
        """Return the fraction of each rate that the current event loop lag allows."""
        return max(SHARE_MIN, min(1.0, LAG_TOLERATED_MS / max(self._lag_ms(), 1.0)))

    def spend_throughput(self, duration_s: float) -> float:
        """Charge work that takes `duration_s` at its highest rate, and return when it is repaid."""
        start_s = max(self._throughput_repaid_s, time.monotonic())
        self._throughput_repaid_s = start_s + duration_s / FULL_RATE_TASKS
        return max(self._throughput_repaid_s, self._spend_stalls())

    def spend_cpu(self, cpu_s: float) -> float:
        """Charge the CPU time of a step that has just ended, and return when it is repaid."""
        now_s = time.monotonic()
        if self.is_busy():
            start_s = max(self._cpu_repaid_s, now_s - cpu_s)
            self._cpu_repaid_s = min(start_s + cpu_s / CPU_SHARE_MAX, now_s + PAUSE_MAX_S)
        else:
            self._cpu_repaid_s = now_s
        return max(self._cpu_repaid_s, self._spend_stalls())

    def _spend_stalls(self) -> float:
        """Charge the stalls since the last call, and return when all stalls are repaid."""
        total_s = self._stalled_s()
        pause_s = (total_s - self._charged_stalls_s) / STALL_SHARE
        self._charged_stalls_s = total_s
        if pause_s and self.is_busy():
            now_s = time.monotonic()
            start_s = max(self._stalls_repaid_s, now_s)
            self._stalls_repaid_s = min(start_s + pause_s, now_s + STALL_PAUSE_MAX_S)
        return self._stalls_repaid_s


class Throttle:
    """Sleeps between the steps of one kind of work, for its own limit and the node's budget.

    `bytes_per_s` is the rate while the event loop does not lag; 0 or a value above BYTES_PER_S
    means BYTES_PER_S.
    """

    def __init__(self, budget: BackgroundBudget, bytes_per_s: int = 0) -> None:
        self._budget = budget
        self._resume_at_s = 0.0
        self._backlog_since_s = -math.inf
        self.set_rate(bytes_per_s)

    def set_rate(self, bytes_per_s: int) -> None:
        self._bytes_per_s = min(bytes_per_s or BYTES_PER_S, BYTES_PER_S)

    async def pace(self, size_bytes: int, rows: int = 0, rows_per_s: int = 1) -> None:
        """Sleep as long as `size_bytes` or `rows` take at the current rate, whichever is longer."""
        share = self._budget.compute_share()
        own_s = max(size_bytes / self._bytes_per_s, rows / rows_per_s) / share
        # A low limit of this work must not delay other work, so the budget uses the highest rates.
        common_s = max(size_bytes / BYTES_PER_S, rows / ROWS_PER_S) / share
        now_s = time.monotonic()
        self._resume_at_s = max(self._resume_at_s, now_s) + own_s
        resume_at_s = max(self._resume_at_s, self._budget.spend_throughput(common_s))
        # Sleep even if the delay is zero, so that other tasks can run between two steps.
        await asyncio.sleep(resume_at_s - now_s)

    def begin_backlog(self) -> None:
        """Record that there is new work, which starts with the smallest share of CPU time."""
        self._backlog_since_s = time.monotonic()

    async def pace_cpu(self, cpu_s: float) -> None:
        """Wait after a step that used `cpu_s`, until the node is idle or has had its share."""
        now_s = time.monotonic()
        progress = min(1.0, (now_s - self._backlog_since_s) / RAMP_S)
        share = CPU_SHARE_MIN + progress * (CPU_SHARE_MAX - CPU_SHARE_MIN)
        own_s = min(PAUSE_MAX_S, cpu_s * (1 / share - 1))
        resume_at_s = max(now_s + own_s, self._budget.spend_cpu(cpu_s))
        while (until_s := min(resume_at_s, self._budget.busy_until_s)) > now_s:
            # Timers have a resolution of one millisecond, so a shorter sleep would return at once.
            await asyncio.sleep(max(until_s - now_s, 0.001))
            now_s = time.monotonic()
