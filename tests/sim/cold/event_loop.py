"""An asyncio event loop that runs on the simulated clock of one node of a World."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from tests.sim.world import SimNode, World


class NodeEventLoop(asyncio.AbstractEventLoop):
    """Runs the coroutines of one process. They pause with their node, and end with its crash."""

    def __init__(self, world: World, node: SimNode) -> None:
        self._world, self._node = world, node
        self._ready: deque[asyncio.Handle] = deque()
        self._paused: list[asyncio.Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._closing = False
        self._error: BaseException | None = None

    def time(self) -> float:
        return self._world.now * self._node.clock_rate + self._node.clock_ahead_s

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        if self._closing:
            self._paused.append(handle)
        else:
            self._ready.append(handle)
            self._world.after(0.0, self._run_next)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        self._world.after(max(0.0, delay) / self._node.clock_rate, lambda: self._run(handle))
        return handle

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine as a task. An exception that it raises ends the simulation."""

        def check(task: asyncio.Task[None]) -> None:
            if not task.cancelled():
                self._error = self._error or task.exception()

        self.create_task(coroutine).add_done_callback(check)

    def resume(self) -> None:
        """Run the callbacks that became due while the node was paused."""
        paused, self._paused = self._paused, []
        for handle in paused:
            self._run(handle)

    def close(self) -> None:
        """Cancel all tasks, and let them unwind at once."""
        self._closing = True
        for task in list(self._tasks):
            task.cancel()
        for _ in range(len(self._ready)):
            self._run_next()
        while self._paused:
            self.resume()

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if "handle" in context:
            self._error = self._error or context["exception"]

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing, because `_run` skips a cancelled handle."""

    def _run_next(self) -> None:
        if self._ready:
            self._run(self._ready.popleft())

    def _run(self, handle: asyncio.Handle) -> None:
        if handle.cancelled():
            return
        if self._node.stopped and not self._closing:
            self._paused.append(handle)
            return
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            handle._run()
        finally:
            asyncio._set_running_loop(outer)
        if self._error is not None and not self._closing:
            raise self._error
