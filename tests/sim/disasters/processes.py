"""Assigns each task of the event loop to a simulated process, so that a crash can end them all."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextvars import ContextVar, copy_context
from typing import Any

_current: ContextVar[SimulatedProcess] = ContextVar("process")


class SimulatedProcess:
    """One run of a node, or with the number 0 the clients and the operator's commands."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.is_running = True
        self.tasks: dict[asyncio.Task[Any], None] = {}
        self._context = copy_context()
        self._context.run(_current.set, self)

    def start_task(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        return asyncio.get_running_loop().create_task(work, context=self._context.copy())

    def call_later(self, delay_s: float, function: Any, *arguments: Any) -> None:
        """Call a function in this process, unless the process has ended by then."""

        def call() -> None:
            if self.is_running:
                function(*arguments)

        asyncio.get_running_loop().call_later(delay_s, call, context=self._context.copy())

    def kill(self) -> None:
        self.is_running = False
        for task in self.tasks:
            task.cancel()

    async def reap(self) -> None:
        """Kill the process, and interrupt whatever its tasks await while they clean up."""
        self.kill()
        while self.tasks:
            await asyncio.sleep(0)
            self.kill()

    def adopt(self, task: asyncio.Task[Any]) -> None:
        self.tasks[task] = None
        task.add_done_callback(self._on_task_done)
        if not self.is_running:
            task.cancel()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self.tasks[task]
        if not self.is_running and not task.cancelled():
            task.exception()  # A real process would not have lived to raise this error.


def get_process() -> SimulatedProcess:
    """Return the process in which the caller runs."""
    return _current.get(_OUTSIDE)


def create_owned_task(loop, work, context=None, **options):
    """Create a task, and assign it to the process of its context. This is a task factory."""
    task = asyncio.Task(work, loop=loop, context=context, **options)
    owner = _current.get(None) if context is None else context.get(_current)
    if owner is not None:
        owner.adopt(task)
    return task


_OUTSIDE = SimulatedProcess(0)
