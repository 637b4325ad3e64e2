"""Runs the background tasks of a process, logs their failures and measures their CPU time.

A component declares a BackgroundTask and implements one round of it. The loop, the pauses and the
handling of errors exist only here.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import math
import time
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # A module that only declares a task must not need the Prometheus client.
    from prometheus_client import Counter

    from mailraft.common.background_metrics import BackgroundMetrics

log = logging.getLogger(__name__)

TRANSIENT_RETRY_S = 2.0  # The longest pause after a TransientError.

Sleep = Callable[[float], Awaitable[None]]


_cpu_counter: ContextVar[Counter | None] = ContextVar("cpu_counter", default=None)


class TransientError(Exception):
    """The process is already removing the cause of this error, and a restart would not help."""


class OnFailure(enum.Enum):
    """The response to an exception that ends a round."""

    RETRY = enum.auto()  # The process can serve mail while the task fails.
    STOP = enum.auto()  # The process must not serve without the task.


@dataclass(frozen=True, slots=True)
class BackgroundTask:
    """The declaration of recurring work.

    `run_round` returns True if more work is ready. The next round then begins after
    `busy_interval_s`, and otherwise after `interval_s`, which may be a function or infinite.
    """

    name: str  # This is the value of the label `task` in the metrics.
    run_round: Callable[[], Coroutine[Any, Any, bool | None]]
    _: KW_ONLY
    interval_s: float | Callable[[], float]
    on_failure: OnFailure
    first_delay_s: float | None = None  # With None, the first round begins after one interval.
    busy_interval_s: float = 0.0
    retry_s: float = 10.0  # The pause after a failed round.
    wakeup: asyncio.Event | None = None  # Setting this event ends the interval early.


class BackgroundRunner:
    """Runs background tasks. A node passes its timer as `sleep`, so that it wakes up rarely."""

    def __init__(self, metrics: BackgroundMetrics, sleep: Sleep) -> None:
        self._metrics = metrics
        self._sleep = sleep

    async def run(self, task: BackgroundTask) -> None:
        """Run a task until cancelled, or raise the error that must stop the process."""
        failures = self._metrics.failures.labels(task.name)
        failing = self._metrics.failing.labels(task.name)
        last_success = self._metrics.last_success.labels(task.name)
        _cpu_counter.set(self._metrics.cpu_seconds.labels(task.name))
        has_failed = False
        retry_s = task.retry_s
        await self._pause(task, task.first_delay_s)
        while True:
            if task.wakeup is not None:
                task.wakeup.clear()
            has_more: bool | None = False
            try:
                has_more = await _run_round(task)
            except Exception as error:
                failures.inc()
                failing.set(1)
                _log_failure(task, error, is_repeated=has_failed)
                if _stops_process(task, error):
                    raise
                has_failed = True
                retry_s = _choose_retry_s(task, error)
            else:
                last_success.set_to_current_time()
                if has_failed:
                    log.info('the background task "%s" works again', task.name)
                    failing.set(0)
                has_failed = False
            # The pause follows the handler, because a traceback can keep a view of the store open.
            if has_failed:
                await self._sleep(retry_s)
            elif has_more:
                await asyncio.sleep(task.busy_interval_s)
            else:
                await self._pause(task)

    async def _pause(self, task: BackgroundTask, delay_s: float | None = None) -> None:
        if delay_s is None:
            delay_s = task.interval_s() if callable(task.interval_s) else task.interval_s
        if delay_s <= 0 or (task.wakeup is not None and task.wakeup.is_set()):
            await asyncio.sleep(0)
        elif task.wakeup is None:
            await self._sleep(delay_s)
        elif delay_s == math.inf:
            await task.wakeup.wait()
        else:
            await _wait_for_first(task.wakeup.wait(), self._sleep(delay_s))


async def gather_measured[Result](work: Sequence[Coroutine[Any, Any, Result]]) -> list[Result]:
    """Run coroutines concurrently, and add their CPU time to the current background task.

    An error is raised only after all have ended, so that none overlaps with the next round.
    """

    async def run(each: Coroutine[Any, Any, Result]) -> Result:
        return await _run_measured(each)

    tasks = [asyncio.create_task(run(each)) for each in work]
    try:
        await asyncio.gather(*tasks, return_exceptions=True)
    finally:
        for each in work:
            each.close()  # A task that is cancelled before its first step never starts its work.
    return [each.result() for each in tasks]


async def run_in_thread[**Arguments, Result](
    function: Callable[Arguments, Result], /, *args: Arguments.args, **kwargs: Arguments.kwargs
) -> Result:
    """Call a function on a worker thread, and add its CPU time to the current background task."""
    return await asyncio.to_thread(count_cpu()(function), *args, **kwargs)


@contextmanager
def count_cpu() -> Iterator[None]:
    """Add the CPU time that this thread spends in the block to the current background task."""
    start_s = time.thread_time()
    try:
        yield
    finally:
        add_cpu(time.thread_time() - start_s)


def add_cpu(seconds: float) -> None:
    """Add CPU time to the current background task, if there is one."""
    counter = _cpu_counter.get()
    if counter is not None:
        counter.inc(seconds)


@types.coroutine
def _run_measured[Result](work: Coroutine[Any, Any, Result]) -> Generator[Any, None, Result]:
    """Drive a coroutine and time each resumption, because other tasks use the thread in between."""
    thrown: BaseException | None = None
    while True:
        start_s = time.thread_time()
        try:
            awaited = work.send(None) if thrown is None else work.throw(thrown)
        except StopIteration as finished:
            result: Result = finished.value
            return result
        finally:
            thrown = None
            add_cpu(time.thread_time() - start_s)
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001  # The coroutine receives it.
            thrown = error
        del awaited  # A failed future would form a reference cycle with this frame.


async def _run_round(task: BackgroundTask) -> bool | None:
    try:
        return await _run_measured(task.run_round())
    except asyncio.CancelledError as error:
        # A cancelled call or future raises this too, which would end the task without a trace.
        if _is_being_cancelled():
            raise
        raise RuntimeError("the task has waited for something that was cancelled") from error


def _is_being_cancelled() -> bool:
    # In the caller's frame, the task would form a reference cycle with its exception. The cancelled
    # round's views of the store would then outlive the node, and keep its directory locked.
    running = asyncio.current_task()
    return running is None or bool(running.cancelling())


async def _wait_for_first(*events: Awaitable[object]) -> None:
    waiting = [asyncio.ensure_future(each) for each in events]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for each in waiting:
            each.cancel()


def _stops_process(task: BackgroundTask, error: Exception) -> bool:
    return task.on_failure is OnFailure.STOP and not isinstance(error, TransientError)


def _choose_retry_s(task: BackgroundTask, error: Exception) -> float:
    if isinstance(error, TransientError):
        return min(task.retry_s, TRANSIENT_RETRY_S)
    return task.retry_s


def _log_failure(task: BackgroundTask, error: Exception, *, is_repeated: bool) -> None:
    if _stops_process(task, error):
        consequence = "the process stops"
    else:
        consequence = f"it is retried in {_choose_retry_s(task, error):g} s"
    log.error(
        'the background task "%s" failed, so %s: %s',
        task.name,
        consequence,
        f"{type(error).__name__}: {error}",
        exc_info=None if is_repeated else error,
    )
