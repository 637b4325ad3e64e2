"""Makes long requests yield to the others on the event loop of a gateway or a node.

A short request needs tens of iterations of the event loop, and would wait for every long request in
each of them. Long requests therefore run in time slices, for which they wait in one queue. The
accounts take turns, and after each slice the event loop first completes whatever else it can do.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary

from mailraft.common.current_account import current_account

TIME_SLICE_S = 0.001
# Between two slices, a short request can take this many steps. An idle iteration takes about 2 µs.
YIELD_ITERATIONS: Final = 16
# Other work may take this long between two slices. Long requests get as much as it takes beyond.
YIELD_S: Final = 0.002
# A leader that is silent for too long is replaced, so this limits the slices of one iteration.
ROUND_MAX_S: Final = 0.05
STRETCH_MAX: Final = 10  # If few requests are waiting, their slices can be this many times longer.
# A task that has computed for a whole slice counts as long for this time, even across its I/O.
LONG_FOR_S: Final = 0.1
_TYPICAL_SLICE_MIN_S: Final = 0.0005


class Pacer:
    """Divides a request into time slices. Its concurrent tasks can share one pacer."""

    def __init__(self) -> None:
        self._end_s = time.monotonic() + TIME_SLICE_S
        self._slice: _TaskSlice | None = None  # Most requests end within their first slice.

    def is_expired(self) -> bool:
        """Return whether the time slice is used up."""
        return time.monotonic() >= self._end_s

    async def checkpoint(self, *, is_long: bool = False) -> None:
        """Yield to other requests if the time slice is used up, and otherwise return at once.

        A request counts as long once it has computed for a whole slice. One that consists of many
        shorter steps between its I/O has to pass `is_long`.
        """
        if time.monotonic() >= self._end_s:
            task_slice = self._join_task()
            if is_long:
                task_slice.count_as_long()
            self._end_s = await task_slice.renew()

    async def wait_for_turn(self) -> None:
        """Give up the rest of the time slice, and queue for a new one as a long request."""
        task_slice = self._join_task()
        task_slice.count_as_long()
        task_slice.expire()
        self._end_s = await task_slice.renew()

    def restart(self, slices: int = 1) -> None:
        """Begin some full time slices at once, after the request has waited for something else."""
        self._end_s = max(self._end_s, time.monotonic() + slices * TIME_SLICE_S)

    def _join_task(self) -> _TaskSlice:
        # The pacers of a task would otherwise take each other's pauses for I/O.
        task = asyncio.current_task()
        assert task is not None
        self._slice = _TASK_SLICES.setdefault(task, self._slice or _TaskSlice())
        return self._slice


class _TaskSlice:
    """The current time slice of a task, and of the tasks that share a pacer with it."""

    def __init__(self) -> None:
        self._end_s = -math.inf
        self._number = 0
        self._is_uninterrupted = False
        self._long_until_s = -math.inf
        self._turn: asyncio.Event | None = None

    def expire(self) -> None:
        self._end_s = -math.inf

    def count_as_long(self) -> None:
        self._long_until_s = time.monotonic() + LONG_FOR_S

    async def renew(self) -> float:
        """Wait for a new slice unless there is one, and return its end."""
        while time.monotonic() >= self._end_s:
            number = self._number
            duration_s = await self._pause()
            if number == self._number:  # Otherwise, another task has already begun the slice.
                self._begin(duration_s)
                break
        return self._end_s

    async def _pause(self) -> float:
        if self._is_uninterrupted:
            self.count_as_long()
        # The slice of a short request also expires while it waits for I/O. It needs no turn.
        if time.monotonic() >= self._long_until_s:
            await asyncio.sleep(0)
            return TIME_SLICE_S
        queue = _get_queue()
        if self._turn is None or self._turn.is_set():
            self._turn = queue.add(current_account.get())
        await self._turn.wait()
        return queue.slice_s

    def _begin(self, duration_s: float) -> None:
        self._number += 1
        self._end_s = time.monotonic() + duration_s
        self._is_uninterrupted = True
        asyncio.get_running_loop().call_soon(self._note_interruption)

    def _note_interruption(self) -> None:
        self._is_uninterrupted = False


class _SliceQueue:
    """Alternates between the other work of an event loop and rounds of time slices.

    A round is a single slice, unless the event loop is saturated. Its iterations then take tens of
    milliseconds, and long requests would starve with one slice in each.
    """

    def __init__(self) -> None:
        self.turns: OrderedDict[str, deque[asyncio.Event]] = OrderedDict()
        self.slice_s = TIME_SLICE_S  # This is the duration of each slice in the current round.
        self._is_running = False
        self._typical_slice_s = TIME_SLICE_S  # This is a moving average.
        # These are CPU times, because a thread that was merely preempted has done no other work.
        self._other_work_start_s = 0.0
        self._round_start_s = 0.0

    def add(self, account: str) -> asyncio.Event:
        """Return an event that is set when it is the turn of a further slice of an account."""
        turn = asyncio.Event()
        self.turns.setdefault(account, deque()).append(turn)
        if not self._is_running:
            self._is_running = True
            self._other_work_start_s = time.thread_time()
            self._yield_to_others()
        return turn

    def _yield_to_others(self) -> None:
        # Threads pass on RPCs and disk reads. The event loop releases the GIL too briefly for them.
        time.sleep(0)
        until_s = time.monotonic() + YIELD_S
        asyncio.get_running_loop().call_soon(self._count_down, YIELD_ITERATIONS, until_s)

    def _count_down(self, iterations: int, until_s: float) -> None:
        if iterations and time.monotonic() < until_s:
            asyncio.get_running_loop().call_soon(self._count_down, iterations - 1, until_s)
        else:
            self._grant_round()

    def _grant_round(self) -> None:
        now_s = time.thread_time()
        excess_s = max(now_s - self._other_work_start_s - YIELD_S, 0.0)
        self._other_work_start_s = now_s
        typical_s = max(self._typical_slice_s, _TYPICAL_SLICE_MIN_S)
        slices = 1 + int(min(excess_s, ROUND_MAX_S) / typical_s)
        loop = asyncio.get_running_loop()
        loop.call_soon(self._begin_round)  # The resumed tasks run between the two callbacks.
        granted = 0
        while self.turns and granted < slices:
            self._take_turn().set()
            granted += 1
        stretch = min(slices // granted, STRETCH_MAX)
        self.slice_s = stretch * TIME_SLICE_S
        loop.call_soon(self._end_round, stretch * granted)

    def _take_turn(self) -> asyncio.Event:
        account, waiting = self.turns.popitem(last=False)
        turn = waiting.popleft()
        if waiting:
            self.turns[account] = waiting
        return turn

    def _begin_round(self) -> None:
        self._round_start_s = time.thread_time()

    def _end_round(self, slices: int) -> None:
        duration_s = time.thread_time() - self._round_start_s
        self._other_work_start_s += duration_s
        self._typical_slice_s += (duration_s / slices - self._typical_slice_s) / 4
        self._is_running = bool(self.turns)
        if self._is_running:
            self._yield_to_others()


_TASK_SLICES = WeakKeyDictionary[asyncio.Task[Any], _TaskSlice]()
_QUEUES = WeakKeyDictionary[asyncio.AbstractEventLoop, _SliceQueue]()


def _get_queue() -> _SliceQueue:
    loop = asyncio.get_running_loop()
    if loop not in _QUEUES:
        _QUEUES[loop] = _SliceQueue()
    return _QUEUES[loop]


def has_waiting_requests() -> bool:
    """Return whether a long request of the current account is waiting for its turn."""
    return current_account.get() in _get_queue().turns


async def iterate_paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over the items, and yield to other requests after each time slice."""
    pacer = Pacer()
    for item in items:
        yield item
        await pacer.checkpoint()
