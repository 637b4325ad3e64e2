"""A thread pool whose threads the accounts get in turn, and which yield to the event loop."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final

from mailraft.common.switch_interval import switch_interval
from mailraft.wire.fairness.account_shares import current_account

DEFAULT_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)  # This is asyncio's own default.
# On a shared core, a thread gets a third as much CPU time as the event loop. With much less, a busy
# machine would starve it, even while the event loop is waiting for its GIL.
NICE_INCREMENT: Final = 5

_Call = Callable[[], Any]


class FairExecutor(ThreadPoolExecutor):
    """Runs functions for `current_account`. Cancelling one that has started does not stop it.

    Work without an account, such as that of a background task, has no limit and a turn of its own.

    The threads choose their next function themselves. If the event loop did that, a thread would
    be idle for several of its iterations after each function, and those are long on a busy server.
    """

    def __init__(self, threads: int, name: str, *, per_account_max: int | None = None) -> None:
        super().__init__(threads, name, initializer=_lower_priority)
        self._thread_count = threads
        self._per_account_max = per_account_max or threads
        self._lock = threading.Lock()
        self._turns: OrderedDict[Hashable, OrderedDict[Future[Any], _Call]] = OrderedDict()
        self._running = Counter[Hashable]()
        self._queued_workers = 0  # The calls of `_work` that no thread has begun yet.

    def submit[**Arguments, Result](
        self,
        function: Callable[Arguments, Result],
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Future[Result]:
        owner = current_account.get() or object()
        result: Future[Result] = Future()
        result.add_done_callback(partial(self._withdraw_if_cancelled, owner))
        with self._lock:
            waiting = self._turns.setdefault(owner, OrderedDict())
            waiting[result] = partial(function, *args, **kwargs)
            if self._queued_workers >= self._thread_count:
                return result
            self._queued_workers += 1
        try:
            super().submit(self._work)
        except RuntimeError as error:  # The pool was shut down, or no thread could be started.
            with self._lock:
                self._queued_workers -= 1
                was_waiting = self._remove(owner, result) is not None
            if was_waiting:
                result.set_exception(error)
        return result

    def _work(self) -> None:
        with self._lock:
            self._queued_workers -= 1
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        """Run the first function of the next account below its limit, or return False."""
        with self._lock:
            for owner in self._turns:
                if self._running[owner] < self._per_account_max:
                    break
            else:
                return False
            result = next(iter(self._turns[owner]))
            call = self._remove(owner, result)
            self._running[owner] += 1
            self._end_turn(owner)
        assert call is not None
        try:
            _run(call, result)
        finally:
            del call, result  # The traceback of an error also refers to this frame.
            with self._lock:
                self._running[owner] -= 1
                if not self._running[owner]:
                    del self._running[owner]
                self._end_turn(owner)  # An account that has arrived meanwhile goes first.
        return True

    def _end_turn(self, owner: Hashable) -> None:
        if owner in self._turns:
            self._turns.move_to_end(owner)

    def _withdraw_if_cancelled(self, owner: Hashable, result: Future[Any]) -> None:
        if result.cancelled():
            with self._lock:
                self._remove(owner, result)

    def _remove(self, owner: Hashable, result: Future[Any]) -> _Call | None:
        """Take a function from the queue, unless it has left it. The caller holds the lock."""
        waiting = self._turns.get(owner)
        if waiting is None:
            return None
        call = waiting.pop(result, None)
        if not waiting:
            del self._turns[owner]
        return call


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


def _run(call: _Call, result: Future[Any]) -> None:
    try:
        if result.set_running_or_notify_cancel():
            with switch_interval.shorten():
                value = call()
            result.set_result(value)
    except BaseException as error:  # noqa: BLE001  # The caller receives it from the future.
        result.set_exception(error)
        del call, result  # The traceback would otherwise keep them until a garbage collection.
