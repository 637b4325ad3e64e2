"""Lets the cold storage of a node run in steps, which can be suspended at any bucket request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from tests.sim.cold.monitor import PackMonitor
from tests.sim.disasters.cluster import ClusterObserver
from tests.sim.disasters.nodes import GROUP, SimulatedNode

from mailraft.node.cold.shard import ColdShard
from mailraft.node.common.interfaces import Entry

STEPS_MAX = 40  # Correct code needs far fewer consecutive steps for the mail of a history.
# This receives the name of a function that runs in a thread, and whether it has already run.
SuspendCondition = Callable[[str, bool], bool]


class SuspendableWorker:
    """Replaces the WorkerThread of a node's process, and runs that node's steps."""

    def __init__(self, node: SimulatedNode) -> None:
        self.node = node
        self._task: asyncio.Task[None] | None = None
        self._suspend_if: SuspendCondition | None = None
        self._is_halted = asyncio.Event()
        self._may_resume = asyncio.Event()

    @property
    def shard(self) -> ColdShard:
        return self.node.server.cold.scheduler.get_shard(self.node.replica)

    @property
    def is_suspended(self) -> bool:
        return self._task is not None and not self._task.done()

    async def run_steps(self) -> None:
        """Run steps until none has more work to do."""
        await self.node.run(self._run_steps())

    async def run_until(self, suspend_if: SuspendCondition) -> bool:
        """Run steps, and return whether one of them was suspended."""
        self._suspend_if = suspend_if
        self._is_halted.clear()
        self._may_resume.clear()
        self._task = self.node.process.start_task(self._run_steps())
        self._task.add_done_callback(lambda _: self._is_halted.set())
        await self._is_halted.wait()
        if self._task.done():
            await self.resume()
        return self.is_suspended

    async def resume(self) -> None:
        """Let the suspended step finish."""
        task = self._task
        self._task = None
        self._suspend_if = None
        self._may_resume.set()
        await task

    async def run(self, function: Callable[..., Any], /, *arguments: Any) -> Any:
        name = getattr(function, "__name__", "")
        await self._pause(name, is_done=False)
        result = function(*arguments)
        await self._pause(name, is_done=True)
        return result

    async def _pause(self, function_name: str, *, is_done: bool) -> None:
        is_in_step = asyncio.current_task() is self._task and self._suspend_if is not None
        if is_in_step and self._suspend_if(function_name, is_done):
            self._suspend_if = None
            self._is_halted.set()
            await self._may_resume.wait()

    async def _run_steps(self) -> None:
        shard = self.shard
        for _ in range(STEPS_MAX):
            if not await shard.step():
                return
        raise AssertionError(f"n{self.node.number} does not finish its work: {shard.problem}")


class ColdObserver(ClusterObserver):
    """Lets a monitor check each applied entry, before it passes the event to another observer."""

    def __init__(self, monitor: PackMonitor, inner: ClusterObserver) -> None:
        self.monitor = monitor
        self.on_branch: Callable[[PackMonitor], None] = lambda _: None
        self._inner = inner

    def on_appended(self, node: SimulatedNode, entries: Sequence[Entry]) -> None:
        self._inner.on_appended(node, entries)

    def on_applied(self, node: SimulatedNode, entry: Entry) -> None:
        if entry.index > self.monitor.index:
            full_nodes = [each.number for each in node.cluster.list_full_members()]
            self.monitor.on_applied(node.replica.view, entry.index, full_nodes)
        self._inner.on_applied(node, entry)

    def on_forced(self, node: SimulatedNode) -> None:
        lost = self.monitor
        self.monitor = lost.branch(node.store.view(GROUP))
        self.monitor.index = node.applied
        self.on_branch(lost)
        self._inner.on_forced(node)
