"""Decides where a script runs, so that an expensive one does not delay the other users.

A typical script needs less time than a switch to another thread, so it runs on the event loop. A
run that exceeds its time slice there is abandoned, which has no side effects, and starts again in a
worker thread.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakValueDictionary

from mailraft.client import errors
from mailraft.sieve.message import Message
from mailraft.sieve.message_body import Reader
from mailraft.wire.caches import BudgetedLruCache

Clock = Callable[[], float]

INLINE_MAX_S: Final = 0.003
# Decoding and parsing cannot be interrupted, so only this much of a message is read on the loop.
INLINE_READ_MAX_BYTES: Final = 32 * 1024
WORKERS_MAX: Final = 4
WORKER_TIMEOUT_S: Final = 55.0
WORKER_SLICE_S: Final = 0.0005
WORKER_PAUSE_MAX_S: Final = 0.02
EXPENSIVE_ACCOUNTS_MAX: Final = 1_000


class _InterruptedError(Exception):
    """A run must not continue in its current thread."""


class MessageViews:
    """The views of one message for the event loop and for workers, which all recipients share."""

    def __init__(self, size_bytes: int, read: Reader) -> None:
        def read_start(offset: int, count: int) -> bytes:
            if min(offset + count, size_bytes) > INLINE_READ_MAX_BYTES:
                raise _InterruptedError
            return read(offset, count)

        self.inline = Message(size_bytes, read_start)
        self.complete = Message(size_bytes, read)

    def require_worker(self, view: Message) -> None:
        """Abandon the run that was given this view, if that run is on the event loop."""
        if view is self.inline:
            raise _InterruptedError


class ScriptScheduler:
    """Runs the CPU work of filtering. Each account uses at most one worker at a time."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(WORKERS_MAX, "sieve")
        self._background = ThreadPoolExecutor(1, "sieve-background")
        self._background_lock = asyncio.Lock()
        self._account_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        # These accounts skip the attempt on the event loop until one of their runs is cheap again.
        self._expensive: BudgetedLruCache[str, bool] = BudgetedLruCache(
            "sieve_accounts", EXPENSIVE_ACCOUNTS_MAX
        )
        self._jobs = 0

    def close(self) -> None:
        """Let the worker threads end."""
        self._executor.shutdown(wait=False, cancel_futures=True)
        self._background.shutdown(wait=False, cancel_futures=True)

    async def run[T](
        self, account_id: str, views: MessageViews, work: Callable[[Message, Clock], T]
    ) -> T:
        """Return the result of `work`, which must be repeatable and must read the clock often."""
        if account_id not in self._expensive:
            try:
                return work(views.inline, _make_inline_clock())
            except _InterruptedError:
                pass

        def run_complete(clock: Clock) -> tuple[T, float]:
            start_s = time.thread_time()
            return work(views.complete, clock), time.thread_time() - start_s

        self._expensive[account_id] = True
        result, cpu_time_s = await self.run_in_worker(account_id, run_complete)
        if cpu_time_s < INLINE_MAX_S:
            self._expensive.pop(account_id, None)
        return result

    async def run_in_worker[T](self, account_id: str, work: Callable[[Clock], T]) -> T:
        """Call `work` in a worker thread, after the earlier work of the same account.

        Raises OverloadedError if that takes too long, so that the delivery is deferred.
        """
        lock = self._account_locks.setdefault(account_id, asyncio.Lock())
        async with limit_wait(), lock:
            return await self._submit(self._executor, work)

    async def run_in_background[T](self, work: Callable[[Clock], T]) -> T:
        """Call `work` in the one thread for jobs that take seconds, which occupy no worker.

        Raises OverloadedError if it does not start in time. After that, it has no time limit,
        because a job that was abandoned would only start again for the next message.
        """
        async with limit_wait():
            await self._background_lock.acquire()
        try:
            return await self._submit(self._background, work)
        finally:
            self._background_lock.release()

    async def _submit[T](self, executor: ThreadPoolExecutor, work: Callable[[Clock], T]) -> T:
        cancelled = threading.Event()
        self._jobs += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(
                executor, lambda: work(self._make_worker_clock(cancelled))
            )
        finally:
            self._jobs -= 1
            cancelled.set()

    def _make_worker_clock(self, cancelled: threading.Event) -> Clock:
        slice_start_s = time.thread_time()

        def read_clock() -> float:
            nonlocal slice_start_s
            now_s = time.thread_time()
            if (used_s := now_s - slice_start_s) >= WORKER_SLICE_S:
                # A busy thread keeps the interpreter lock for 5 ms after every system call of the
                # event loop. With these pauses, all workers together hold it half of the time.
                if cancelled.wait(min(used_s * min(self._jobs, WORKERS_MAX), WORKER_PAUSE_MAX_S)):
                    raise _InterruptedError
                slice_start_s = now_s
            return now_s

        return read_clock


@asynccontextmanager
async def limit_wait() -> AsyncIterator[None]:
    """Raise OverloadedError if a block takes too long, so that the delivery is deferred."""
    try:
        async with asyncio.timeout(WORKER_TIMEOUT_S):
            yield
    except TimeoutError:
        raise errors.OverloadedError("a Sieve script has waited too long to run") from None


def _make_inline_clock() -> Clock:
    end_s = time.thread_time() + INLINE_MAX_S

    def read_clock() -> float:
        if (now_s := time.thread_time()) > end_s:
            raise _InterruptedError
        return now_s

    return read_clock
