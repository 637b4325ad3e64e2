"""A thread pool whose threads the accounts get in turn, and which yield to the event loop."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

from mailraft.common.switch_interval import switch_interval
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.fairness.slots import FairSlots

DEFAULT_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)  # This is asyncio's own default.
# On a shared core, a thread gets a third as much CPU time as the event loop. With much less, a busy
# machine would starve it, even while the event loop is waiting for its GIL.
NICE_INCREMENT: Final = 5

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class FairExecutor(ThreadPoolExecutor):
    """Runs functions for `current_account`. Only a running event loop may submit them.

    A function keeps its slot until it returns, because cancelling its caller does not stop it. Work
    without an account, such as that of a background task, has no limit and a turn of its own.
    """

    def __init__(self, threads: int, name: str, *, per_account_max: int | None = None) -> None:
        super().__init__(threads, name, initializer=_lower_priority)
        self._create_slots = partial(FairSlots, threads, per_account_max or threads)
        # A pool can outlive an event loop, which then never releases the slots that it has taken.
        self._slots = WeakKeyDictionary[asyncio.AbstractEventLoop, FairSlots]()
        self._waiting: set[asyncio.Task[None]] = set()

    def submit(
        self,
        function: Callable[_Arguments, _Result],
        /,
        *args: _Arguments.args,
        **kwargs: _Arguments.kwargs,
    ) -> Future[_Result]:
        loop = asyncio.get_running_loop()
        slots = self._slots.get(loop)
        if slots is None:
            slots = self._slots[loop] = self._create_slots()
        owner = current_account.get() or object()
        call = partial(function, *args, **kwargs)
        result: Future[_Result] = Future()
        if slots.try_acquire(owner):
            self._start(slots, owner, call, result)
            return result
        task = loop.create_task(self._start_in_turn(slots, owner, call, result))
        self._waiting.add(task)
        task.add_done_callback(self._waiting.discard)
        result.add_done_callback(partial(_withdraw_if_cancelled, task))
        return result

    async def _start_in_turn(
        self, slots: FairSlots, owner: Hashable, call: Callable[[], Any], result: Future[Any]
    ) -> None:
        try:
            await slots.acquire(owner)
        except asyncio.CancelledError:
            result.cancel()
            raise
        self._start(slots, owner, call, result)

    def _start(
        self, slots: FairSlots, owner: Hashable, call: Callable[[], Any], result: Future[Any]
    ) -> None:
        release = partial(_call_on_loop, asyncio.get_running_loop(), partial(slots.release, owner))
        try:
            super().submit(_run, call, result, release)
        except RuntimeError as error:  # The pool was shut down, or no thread could be started.
            if result.set_running_or_notify_cancel():
                result.set_exception(error)


def install_default_executor() -> None:
    """Make `asyncio.to_thread` fair on the running loop. An account gets half of the threads."""
    executor = FairExecutor(DEFAULT_THREADS, "asyncio", per_account_max=DEFAULT_THREADS // 2)
    asyncio.get_running_loop().set_default_executor(executor)


def _lower_priority() -> None:
    # Elsewhere, the priority belongs to the whole process. A sandbox may forbid the system call.
    if sys.platform == "linux":
        with suppress(OSError):
            process_nice = os.getpriority(os.PRIO_PROCESS, os.getpid())
            thread_id = threading.get_native_id()
            os.setpriority(os.PRIO_PROCESS, thread_id, process_nice + NICE_INCREMENT)


def _run(call: Callable[[], Any], result: Future[Any], release: Callable[[], None]) -> None:
    try:
        if result.set_running_or_notify_cancel():
            with switch_interval.shorten():
                value = call()
            result.set_result(value)
    except BaseException as error:  # noqa: BLE001  # The caller receives it from the future.
        result.set_exception(error)
        del call, result  # The traceback would otherwise keep them until a garbage collection.
    finally:
        release()


def _withdraw_if_cancelled(task: asyncio.Task[None], result: Future[Any]) -> None:
    if result.cancelled():
        _call_on_loop(task.get_loop(), task.cancel)


def _call_on_loop(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # The loop has been closed.
        loop.call_soon_threadsafe(callback)
