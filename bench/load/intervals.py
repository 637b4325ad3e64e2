"""Applies the requests of the load test in short intervals, each with a load of its own.

`mailraft load-test` keeps one load for a whole run. The speed of a core can halve within seconds,
so only intervals that follow each other closely can be compared.
"""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import dataclass, field

from mailraft.cluster.loadtest.generator import LoadGenerator
from mailraft.cluster.loadtest.statistics import RequestSample
from mailraft.cluster.loadtest.workload import MailWorkload
from mailraft.wire.fairness.fair_queue import OVERLOADED_S
from mailraft.wire.grpc_wakeups import wakeup_socket

# A server notices a missed deadline a little later than its caller.
RECOVERY_S = OVERLOADED_S + 0.5


@dataclass(slots=True)
class LoadInterval:
    """The number of calls that were sent between two monotonic times, and those that ended."""

    start_s: float
    seconds: float
    sent: int = 0
    samples: list[RequestSample] = field(default_factory=list)

    @property
    def end_s(self) -> float:
        return self.start_s + self.seconds

    @property
    def successful_per_s(self) -> float:
        return sum(not each.failure_reason for each in self.samples) / self.seconds

    def is_running(self) -> bool:
        return self.start_s <= time.monotonic() < self.end_s


class IntervalLoad:
    """Each load runs for `settling_s` before its interval, and its last calls end after it."""

    def __init__(self, workload: MailWorkload) -> None:
        self._workload = workload
        self._generator = LoadGenerator(workload)
        self._last_failure_s = -math.inf

    async def wait_for_recovery(self) -> None:
        """Wait until the servers no longer refuse calls early because of an earlier overload."""
        await asyncio.sleep(max(self._last_failure_s + RECOVERY_S - time.monotonic(), 0))

    async def keep_busy(
        self, users: int, *, deadline_s: float, settling_s: float, seconds: float
    ) -> LoadInterval:
        """Let each user start its next call as soon as the previous one has ended."""
        self._workload.deadline_s = deadline_s
        interval = LoadInterval(time.monotonic() + settling_s, seconds)

        async def repeat() -> None:
            while (now_s := time.monotonic()) < interval.end_s:
                await self._call(interval, now_s)

        await asyncio.gather(*(repeat() for _ in range(users)))
        return interval

    async def offer(
        self, rate: float, *, deadline_s: float, settling_s: float, seconds: float
    ) -> LoadInterval:
        """Start `rate` calls per second, however long the earlier ones take."""
        self._workload.deadline_s = deadline_s
        due_s = time.monotonic()
        interval = LoadInterval(due_s + settling_s, seconds)
        async with asyncio.TaskGroup() as calls:
            while (now_s := time.monotonic()) < interval.end_s:
                while due_s <= now_s:
                    calls.create_task(self._call(interval, due_s))
                    due_s += 1 / rate
                # The timers of uvloop count milliseconds, and a shorter sleep would spin.
                await asyncio.sleep(max(due_s - now_s, 0.001))
        return interval

    async def _call(self, interval: LoadInterval, due_s: float) -> None:
        # A full socket would delay the responses in this process, which is not under test.
        wakeup_socket.record_call()
        if interval.is_running():
            interval.sent += 1
        sample = await self._generator.make_request(due_s)
        if sample.failure_reason:
            self._last_failure_s = time.monotonic()
        if interval.is_running():
            interval.samples.append(sample)
