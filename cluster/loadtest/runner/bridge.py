"""Lets Locust's greenlets use an asyncio event loop, which runs in a thread of its own."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Coroutine
from typing import Any

import gevent
import uvloop
from gevent.event import AsyncResult

from mailraft.cluster.loadtest.connection import LoadTarget, StubConnection


class AsyncBridge:
    """Runs coroutines on behalf of the greenlets of the thread that has created it."""

    def __init__(self) -> None:
        self.loop = uvloop.new_event_loop()
        self._running: dict[asyncio.Task[Any], AsyncResult] = {}
        self._done: deque[asyncio.Task[Any]] = deque()
        self._wakeup = gevent.get_hub().loop.async_()
        self._wakeup.start(self._wake_greenlets)
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop and return its result, blocking only this greenlet."""
        waiting = AsyncResult()
        self.loop.call_soon_threadsafe(self._start_task, work, waiting)
        done: asyncio.Task[T] = waiting.get()
        return done.result()

    def connect(self, target: LoadTarget) -> StubConnection:
        """Open channels that belong to the event loop."""

        async def open_connection() -> StubConnection:
            return StubConnection(target)

        return self.run(open_connection())

    def _start_task(self, work: Coroutine[Any, Any, Any], waiting: AsyncResult) -> None:
        task = self.loop.create_task(work)
        self._running[task] = waiting
        task.add_done_callback(self._report_task)

    def _report_task(self, task: asyncio.Task[Any]) -> None:
        self._done.append(task)
        self._wakeup.send()  # This is gevent's only thread-safe call.

    def _wake_greenlets(self) -> None:
        while self._done:
            task = self._done.popleft()
            self._running.pop(task).set(task)
