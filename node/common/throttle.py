"""Divides a node's budget for background work among the kinds of work that are running.

Snapshots, backups and audits share a node's event loop and disk with the RPCs that it serves. Event
loop lag adds to the latency of every RPC, so it is the signal for lowering their rates.

Indexing is limited by CPU time instead, because it holds the GIL. An idle node indexes at full
speed. A busy node defers the work at first, because bursts are short, and then allows it a growing
share, so that the indexes are completed under any load. While requests are slow for lack of an
index, deferring it would cost more time than it saves, so it gets the guaranteed share at once.

Work that must finish has a guaranteed share of the node's time, which lag does not reduce. Short
pauses are not enough for that, because on a saturated node each step also waits for the event loop,
a thread or a quorum. Its steps therefore grow with those waits. A lower rate that an operator has
set still applies, and so does the limit on reads that stall the event loop.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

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

# The share of a node's time that one kind of work can claim, and all kinds together.
GUARANTEED_SHARE = 1 / 3
GUARANTEED_SHARE_TOTAL = 1 / 2
CLAIM_S = 2.0  # Work counts as running for this long after a step.
# A step does not grow beyond either limit. The second one bounds its memory.
STEP_MAX_S = 0.1
STEP_SCALE_MAX = 10.0
# One long wait, or a step that had little to do, must not cause the largest step at once.
STEP_GROWTH_MAX = 4.0

# The node counts as busy for this long after a request or an applied entry.
BUSY_S = 0.25
# The share of a busy node's CPU time for a backlog grows from the minimum to the normal value
# during RAMP_S, and then at the same rate up to the guaranteed share.
CPU_SHARE_MIN = 0.01
CPU_SHARE_NORMAL = 0.1
RAMP_S = 300.0
URGENT_S = 10.0  # A backlog has the guaranteed share for this long after it has delayed a request.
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


class StepSizer:
    """Sizes the steps of one kind of work by their measured duration.

    The work multiplies the size of its smallest step by `scale`, and runs each step in `measure`.
    """

    def __init__(self, step_max_s: float = STEP_MAX_S) -> None:
        self.scale = 1.0
        self.work_s = 0.0  # The duration of the current step so far, without its waits.
        self._step_max_s = step_max_s

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Add the duration of a block, which may run on another thread, to the current step."""
        start_s = time.monotonic()
        try:
            yield
        finally:
            self.work_s += time.monotonic() - start_s

    def finish_step(self, waited_s: float, share: float) -> None:
        """Size the next step so that it takes `share` of the time if it waits for `waited_s`."""
        target_s = min(self._step_max_s, waited_s * share / (1 - share))
        factor = min(STEP_GROWTH_MAX, target_s / self.work_s) if self.work_s else 1.0
        self.scale = min(STEP_SCALE_MAX, max(1.0, self.scale * factor))
        self.work_s = 0.0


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
        self._claims: dict[StepSizer, float] = {}  # The time at which each claim expires.
        self.busy_until_s = -math.inf

    def note_activity(self) -> None:
        """Record that the node is serving a request or applying an entry."""
        self.busy_until_s = time.monotonic() + BUSY_S

    def is_busy(self) -> bool:
        return time.monotonic() < self.busy_until_s

    def compute_share(self) -> float:
        """Return the fraction of each rate that the current event loop lag allows."""
        return max(SHARE_MIN, min(1.0, LAG_TOLERATED_MS / max(self._lag_ms(), 1.0)))

    def claim_share(self, work: StepSizer) -> float:
        """Record that a kind of work is running, and return its guaranteed share of the time."""
        now_s = time.monotonic()
        self._claims = {each: end_s for each, end_s in self._claims.items() if end_s > now_s}
        self._claims[work] = now_s + CLAIM_S
        return min(GUARANTEED_SHARE, GUARANTEED_SHARE_TOTAL / len(self._claims))

    def spend_throughput(self, duration_s: float, since_s: float) -> float:
        """Charge work that takes `duration_s` at its highest rate, and return when it is repaid."""
        start_s = max(self._throughput_repaid_s, since_s)
        self._throughput_repaid_s = start_s + duration_s / FULL_RATE_TASKS
        return max(self._throughput_repaid_s, self._spend_stalls())

    def spend_cpu(self, cpu_s: float, share: float, since_s: float) -> float:
        """Charge the CPU time of a step that began at `since_s`, and return when it is repaid."""
        now_s = time.monotonic()
        if self.is_busy():
            start_s = max(self._cpu_repaid_s, since_s)
            duration_s = cpu_s / max(share, CPU_SHARE_NORMAL)
            self._cpu_repaid_s = min(start_s + duration_s, now_s + PAUSE_MAX_S)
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
    means BYTES_PER_S. Work gets the guaranteed share if it sizes and measures its steps with
    `sizer`.
    """

    def __init__(self, budget: BackgroundBudget, bytes_per_s: int = 0) -> None:
        self.sizer = StepSizer()
        self._budget = budget
        self._resume_at_s = -math.inf
        self._step_start_s = math.inf  # The time at which the current step was due to begin.
        self._backlog_since_s: float | None = None
        self._urgent_until_s = -math.inf
        self.set_rate(bytes_per_s)

    def set_rate(self, bytes_per_s: int) -> None:
        self._bytes_per_s = min(bytes_per_s or BYTES_PER_S, BYTES_PER_S)

    async def pace(self, size_bytes: int, rows: int = 0, rows_per_s: int = 1) -> None:
        """Sleep as long as `size_bytes` or `rows` take at the current rate, whichever is longer."""
        now_s = time.monotonic()
        own_s = max(size_bytes / self._bytes_per_s, rows / rows_per_s)
        # A low limit of this work must not delay other work, so the budget uses the highest rates.
        common_s = max(size_bytes / BYTES_PER_S, rows / ROWS_PER_S)
        rate_share = self._budget.compute_share()
        waited_s = 0.0
        if work_s := self.sizer.work_s:
            waited_s = self._measure_wait_s(now_s)
            time_share = self._budget.claim_share(self.sizer)
            pause_max_s = work_s * (1 / time_share - 1)
            rate_share = max(rate_share, min(1.0, own_s / pause_max_s))
            # A larger step gains nothing if the rate limit is what the work waits for.
            is_delayed = waited_s > own_s and self._budget.is_busy()
            self.sizer.finish_step(waited_s if is_delayed else 0.0, time_share)
        since_s = now_s - waited_s  # The waits of a step count as a part of its pause.
        self._resume_at_s = max(self._resume_at_s, since_s) + own_s / rate_share
        repaid_s = self._budget.spend_throughput(common_s / rate_share, since_s)
        self._step_start_s = max(now_s, self._resume_at_s, repaid_s)
        # Sleep even if the delay is zero, so that other tasks can run between two steps.
        await asyncio.sleep(self._step_start_s - now_s)

    def begin_backlog(self) -> None:
        """Record that there is new work, which starts with the smallest share of CPU time."""
        self._backlog_since_s = time.monotonic()
        self._step_start_s = math.inf

    def note_urgency(self) -> None:
        """Record that a request is slow because of the backlog."""
        self._urgent_until_s = time.monotonic() + URGENT_S

    async def pace_cpu(self, cpu_s: float) -> None:
        """Wait after a step that used `cpu_s`, until the node is idle or has had its share."""
        now_s = time.monotonic()
        share = self._compute_cpu_share(now_s)
        self.sizer.work_s = cpu_s
        waited_s = self._measure_wait_s(now_s)
        self.sizer.finish_step(waited_s, share)
        since_s = now_s - waited_s - cpu_s
        own_s = min(now_s + PAUSE_MAX_S, since_s + cpu_s / share)
        resume_at_s = max(own_s, self._budget.spend_cpu(cpu_s, share, since_s))
        self._step_start_s = now_s
        while (until_s := min(resume_at_s, self._budget.busy_until_s)) > now_s:
            self._step_start_s = until_s
            # Timers have a resolution of one millisecond, so a shorter sleep would return at once.
            await asyncio.sleep(max(until_s - now_s, 0.001))
            now_s = time.monotonic()

    def _compute_cpu_share(self, now_s: float) -> float:
        if now_s < self._urgent_until_s:
            return self._budget.claim_share(self.sizer)
        if self._backlog_since_s is None:
            return CPU_SHARE_NORMAL
        progress = (now_s - self._backlog_since_s) / RAMP_S
        share = CPU_SHARE_MIN + progress * (CPU_SHARE_NORMAL - CPU_SHARE_MIN)
        if share <= CPU_SHARE_NORMAL:  # Such a backlog leaves other work its full share.
            return share
        return min(share, self._budget.claim_share(self.sizer))

    def _measure_wait_s(self, now_s: float) -> float:
        """Return the time since the current step was due that it has not spent working."""
        return max(0.0, now_s - self._step_start_s - self.sizer.work_s)
