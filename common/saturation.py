"""Measures how close a process is to its capacity, from the work that waits for its event loop.

CPU usage does not show that. A server spends spare time on smaller batches, so it is nearly always
busy long before it reaches its capacity. What keeps growing with the load is the backlog. The meter
therefore queues an empty callback at random times, and measures the CPU time of the work before it.

The elapsed time would be the simpler measure, but it already reaches its maximum at half the
capacity if processes share a core. A process that is short of CPU time has a larger backlog anyway.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.process_tasks import start_task

WINDOW_S: Final = 10.0
# A backlog counts as full from this CPU time on, so that one long step does not dominate the mean.
# The benchmark `mix` shows how the result then follows the load.
FULL_BACKLOG_S: Final = 0.002
PROBE_INTERVAL_S: Final = 0.05
# Wake-ups are the main cost of an idle process, which is therefore probed less often.
IDLE_PROBE_INTERVAL_S: Final = 0.5
IDLE_CPU_SHARE_MAX: Final = 0.05


class _ProbedPeriod(NamedTuple):
    """The time that one probe stands for, and the backlog that it found, as a fraction of 1."""

    end_s: float
    duration_s: float
    backlog: float


class SaturationMeter:
    """Reports the mean backlog of the event loop in the last WINDOW_S seconds, from 0 to 1."""

    def __init__(self) -> None:
        self.ratio: float | None = None  # It is None until the first probe. Any thread may read it.
        self._periods: deque[_ProbedPeriod] = deque()
        self._is_idle = False

    @property
    def percent(self) -> int | None:
        return None if self.ratio is None else round(100 * self.ratio)

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Probe the running event loop during the block."""
        declared = BackgroundTask(
            "saturation probe", self._probe, interval_s=0, on_failure=OnFailure.RETRY
        )
        task = start_task(declared)
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _probe(self) -> None:
        interval_s = IDLE_PROBE_INTERVAL_S if self._is_idle else PROBE_INTERVAL_S
        # With a fixed interval, the probes could keep coinciding with the heartbeats.
        delay_s = interval_s * random.uniform(0.5, 1.5)
        start_s = time.monotonic()
        start_cpu_s = time.thread_time()
        await asyncio.sleep(delay_s)
        woken_cpu_s = time.thread_time()
        await asyncio.sleep(0)
        end_cpu_s = time.thread_time()
        end_s = time.monotonic()
        duration_s = end_s - start_s
        backlog = min(1.0, (end_cpu_s - woken_cpu_s) / FULL_BACKLOG_S)
        self._is_idle = end_cpu_s - start_cpu_s < IDLE_CPU_SHARE_MAX * duration_s
        self._record(_ProbedPeriod(end_s, duration_s, backlog))

    def _record(self, period: _ProbedPeriod) -> None:
        periods = self._periods
        periods.append(period)
        while periods[0].end_s <= period.end_s - WINDOW_S:
            periods.popleft()
        total_s = sum(each.duration_s for each in periods)
        self.ratio = sum(each.backlog * each.duration_s for each in periods) / total_s


# All servers of a process share its event loop.
process_saturation: Final = SaturationMeter()
