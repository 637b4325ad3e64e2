"""A simulated cluster whose nodes use cold storage, and can be suspended at any bucket request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, cast

from tests.sim.cold.monitor import PackMonitor
from tests.sim.cold.storage import UNDELETE_WINDOW_MS, ColdNode, SimulatedColdStorage
from tests.sim.disasters.clock import SimulatedWallClock
from tests.sim.disasters.cluster import SimulatedCluster
from tests.sim.disasters.nodes import GROUP, FakeClusterView, SimulatedNode

from mailraft.internal.v1 import command_pb2
from mailraft.node.admin.backup import BackupService
from mailraft.node.admin.packs import PackService
from mailraft.node.cold.reader import ColdReader
from mailraft.node.cold.settings import ColdSettings
from mailraft.node.common.interfaces import Configuration, Entry
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.repair.pack_scrub import PackScrub
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.loop import now_s
from mailraft.wire import feature_levels

STEPS_MAX = 40  # Correct code needs far fewer consecutive steps for the mail of a history.
# This receives the name of a function that runs in a thread, and whether it has already run.
SuspendCondition = Callable[[str, bool], bool]


class SuspendableColdNode(ColdNode):
    """The cold storage of a node. One step can be suspended while the history continues."""

    def __init__(self, node: SimulatedNode, storage: SimulatedColdStorage) -> None:
        self.node = node
        super().__init__(storage, FakeClusterView(node), node.store, wait_s=0.0)
        self._task: asyncio.Task[None] | None = None
        self._suspend_if: SuspendCondition | None = None
        self._is_halted, self._may_resume = asyncio.Event(), asyncio.Event()

    @property
    def owner(self) -> ColdCluster:
        return cast("ColdCluster", self.node.cluster)

    @property
    def is_suspended(self) -> bool:
        return self._task is not None

    async def run_steps(self) -> None:
        """Run steps until none has more work to do."""
        for _ in range(STEPS_MAX):
            if not await self.shard.step():
                return
        raise AssertionError(f"{self.node_name} does not finish its work: {self.shard.problem}")

    async def run_until(self, suspend_if: SuspendCondition) -> bool:
        """Run steps, and return whether one of them was suspended."""
        self._suspend_if, self._task = suspend_if, asyncio.create_task(self.run_steps())
        self._is_halted, self._may_resume = asyncio.Event(), asyncio.Event()
        self._task.add_done_callback(lambda _: self._is_halted.set())
        await self._is_halted.wait()
        if self._task.done():
            await self.resume()
        return self.is_suspended

    async def resume(self) -> None:
        """Let the suspended step finish."""
        task, self._task, self._suspend_if = self._task, None, None
        if task is not None:
            self._may_resume.set()
            await task

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def pause(self, function_name: str, *, is_done: bool) -> None:
        if self._suspend_if is not None and self._suspend_if(function_name, is_done):
            self._suspend_if = None
            self._is_halted.set()
            await self._may_resume.wait()

    @property
    def replica(self) -> Replica:
        return self.node.replica

    def get_settings(self) -> ColdSettings:
        return self.owner.settings

    def get_members(self) -> Configuration:
        return self.owner.configuration

    def find_peer(self, number: int) -> ColdNode | None:
        # A member that the log does not reach still responds, so that bodies move while it lags.
        peer = self.owner.nodes.get(number)
        return get_cold(peer) if peer is not None and peer.up else None

    def now_s(self) -> float:
        return now_s()

    def timer_s(self) -> float:
        return self.owner.clock.elapsed_ms / 1000

    def stamp_ms(self) -> int:
        return self.owner.clock.now_ms


class _NodeWithBucket(SimulatedNode):
    cold: SuspendableColdNode

    def _create_backup_services(self, runtime: Any) -> None:
        self.cold = SuspendableColdNode(self, cast("ColdCluster", self.cluster).storage)
        self.packs = PackService(
            self.cold.context,
            self.replicas,
            PackScrub(self.cold.context, self.replicas),
            lambda _: self.cold.shard,
            cast("Any", self.cold.context.guard),
            lambda: feature_levels.LEVEL,
        )
        self.backup = BackupService(
            cast("Any", self.cluster),
            runtime,
            BackgroundBudget(),
            self.cold.access,
            self.cold.run_in_thread,
        )

    def crash(self) -> None:
        self.cold.cancel()
        super().crash()


def get_cold(node: SimulatedNode) -> SuspendableColdNode:
    """Return the cold storage of the current run of a ColdCluster's node."""
    assert isinstance(node, _NodeWithBucket)
    return node.cold


class ColdCluster(SimulatedCluster):
    """A simulated cluster with a bucket. Its monitor checks each entry that a leader applies."""

    node_class = _NodeWithBucket

    def __init__(
        self,
        name: str,
        directory: Path,
        clock: SimulatedWallClock,
        rng: Random,
        *,
        storage: SimulatedColdStorage,
        settings: ColdSettings,
        **options: Any,
    ) -> None:
        self.storage, self.settings = storage, settings
        self.monitor = PackMonitor(storage, settings.grace_ms)
        super().__init__(name, directory, clock, rng, **options)

    @property
    def cold_reader(self) -> ColdReader:
        assert self.leader is not None
        return get_cold(self.leader).cold_reader

    def settle(self, command: command_pb2.Command) -> None:
        command.undelete_window_ms = UNDELETE_WINDOW_MS

    def notify_applied(self, node: SimulatedNode, entry: Entry) -> None:
        if node is self.leader:
            full_nodes = [each.number for each in self.list_full_members()]
            self.monitor.on_applied(node.replica.view, entry.index, full_nodes)
        super().notify_applied(node, entry)

    def adopt_forced_replica(self, node: SimulatedNode) -> None:
        self.monitor = self.monitor.branch(node.store.view(GROUP))
        super().adopt_forced_replica(node)

    async def run_maintenance(self) -> None:
        """Let the leader purge expunged messages and collect their bodies."""
        while self.leader is not None and await get_cold(self.leader).housekeeper.run_round():
            pass

    async def run_background_tasks(self) -> None:
        """Run the maintenance, and the cold storage of every node that believes that it leads."""
        self.replicate_to_all()
        await self.run_maintenance()
        for node in self.list_full_members():
            if node.serves and not get_cold(node).is_suspended:
                await get_cold(node).run_steps()
