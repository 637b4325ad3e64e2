"""One node of a simulated cluster: a NodeServer whose disk and network are simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry
from tests.sim.disasters.processes import SimulatedProcess
from tests.sim.disasters.rpc import SimulatedServer

from mailraft.cluster.control.map_follower import MapFollower
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.common.interfaces import (
    MAP_FILE,
    AppendEntries,
    Configuration,
    ReplicaId,
    get_node_number,
)
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.groups import GroupState
from mailraft.node.replica.shard import Replica
from mailraft.node.runtime.disk_thread import DiskThread
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.wire.credentials import Insecure

if TYPE_CHECKING:
    from tests.sim.disasters.cluster import SimulatedCluster

GROUP = 1
# The other tasks concern RocksDB's files, indexes and splits, or are run by the steps of a history.
RUNNING_TASKS = frozenset(
    {
        *("map", "snapshots", "partial snapshots", "digests", "clock", "shard clocks"),
        *("repairs", "stopped replicas", "body repair", "verification"),
        *("housekeeper", "witness disk"),
    }
)
# A step skips hours or days, after which these would empty the log at once. So only some histories
# run them, and the others keep old entries.
RELEASING_TASKS = frozenset({"log expiry", "disk space of bodies"})


class SlowDisk(DiskThread):
    """Replaces the thread that flushes a node's store."""

    def __init__(self, node: SimulatedNode, sync: Callable[[], int]) -> None:
        self._node = node
        self._sync = sync
        self._waiting = []

    def start_flush(self, on_done) -> None:
        self._waiting.append(on_done)
        if len(self._waiting) == 1:
            delay_s = self._node.cluster.network.rng.choice((0.001, 0.002, 0.005, 0.03))
            self._node.process.call_later(delay_s, self._finish)

    def _finish(self) -> None:
        waiting = self._waiting
        self._waiting = []
        sequence = self._sync()
        for on_done in waiting:
            on_done(sequence)

    def close(self) -> None:
        """Do nothing, because there is no thread."""


class _Server(NodeServer):
    def __init__(self, rpc: SimulatedServer, running: frozenset[str], **arguments) -> None:
        self._running_names = running
        self.tasks: dict[str, BackgroundTask] = {}
        self._rpc = rpc
        super().__init__(**arguments)

    def _new_server(self) -> SimulatedServer:
        return self._rpc

    def start_task(self, task: BackgroundTask) -> None:
        self.tasks[task.name] = task
        if task.name in self._running_names:
            # A retry would hide an error from the simulation.
            super().start_task(replace(task, on_failure=OnFailure.STOP))


class SimulatedNode:
    """A host with its data directory, which survives crashes. `server` is its latest process."""

    server: _Server
    process: SimulatedProcess

    def __init__(self, cluster: SimulatedCluster, number: int, directory: Path) -> None:
        self.cluster = cluster
        self.number = number
        self.directory = directory
        self.up = False
        self.first_map = cluster.map
        self.quarantined_log_end = 0, 0  # The last term and index of the log in quarantine.
        self.process = SimulatedProcess(number)

    # ---- lifecycle -------------------------------------------------------------------------------

    async def start(self) -> None:
        await self.process.reap()
        self.process = SimulatedProcess(self.number)
        await self.process.start_task(self._start())
        self.up = True
        self.cluster.network.refresh()

    async def _start(self) -> None:
        options = NodeOptions(
            self.directory,
            format_address(self.number),
            Insecure(),
            consensus=self.cluster.raft_settings,
            registry=CollectorRegistry(),
            search_index=False,
        )
        file = self.directory / MAP_FILE
        saved = mapfile.load(file, sealed=True) if file.exists() else None
        maps = ClusterMaps(saved or self.first_map, self.number, file=file, stored_map=saved)
        await MapFollower(maps, Insecure(), on_exit=lambda _: None).catch_up()
        self.rpc = SimulatedServer()
        running = RUNNING_TASKS | RELEASING_TASKS if self.cluster.releases_logs else RUNNING_TASKS
        self.server = _Server(self.rpc, running, options=options, maps=maps)
        self.server.failed.add_done_callback(self._on_failed)
        self.store = self.server._store
        self.runtime = self.server._runtime
        self.repairs = self.server._repairs
        self._observe()
        await self.server.start()
        self.server.start_task(self.server.shard_clocks.declare_task())
        assert self.server.tasks.keys() >= running, running - self.server.tasks.keys()

    def _on_failed(self, failed: asyncio.Future[None]) -> None:
        error = failed.exception()
        if self.up and failed is self.server.failed:
            self.cluster.network.fail(error)

    def _observe(self) -> None:
        """Tell the cluster's observer what this node stores and forces."""
        write = self.store.write
        force = self.server._hosting.force
        begin_quarantine = self.repairs._quarantine.begin

        def write_and_report(writes):
            writes = list(writes)
            result = write(writes)
            for each in writes:
                if isinstance(each, AppendEntries):
                    self.cluster.observer.on_appended(self, each.entries)
            return result

        def force_and_report(group):
            configuration = force(group)
            self.cluster.observer.on_forced(self)
            return configuration

        async def begin_and_record(reason):
            is_first = not self.has_quarantine
            await begin_quarantine(reason)
            if is_first:
                self.quarantined_log_end = self.log_end

        self.store.write = write_and_report
        self.server._hosting.force = force_and_report
        self.repairs._quarantine.begin = begin_and_record

    def crash(self) -> None:
        """Cut the power. The disk may have received some of the writes that were not flushed."""
        self.up = False
        self.process.kill()
        self.runtime.timer.close()
        disk = self.store._backend
        rng = self.cluster.network.rng
        if rng.random() < 0.3:
            disk.flush_limit = rng.randint(disk._durable_sequence, disk.sequence)
            disk.flush()
        disk.close()
        self.store._watermark.close()
        self.cluster.network.refresh()

    async def run(self, work):
        """Await a coroutine in this node's process."""
        return await self.process.start_task(work)

    async def run_task(self, name: str) -> None:
        """Run a background task until it has no more work."""
        while await self.run(self.server.tasks[name].run_round()):
            pass

    def has_peer(self, number: int) -> bool:
        return any(each.node == number for each in self.server.cluster.peers())

    @property
    def has_quarantine(self) -> bool:
        return quarantine.read_reason(self.directory) is not None

    # ---- the node's replica ----------------------------------------------------------------------

    @property
    def replica(self) -> Replica:
        return self.runtime.replicas[GROUP]

    @property
    def member_id(self) -> ReplicaId:
        """The ID of the replica that the newest map places on this node, or 0."""
        configuration = self.cluster.configuration
        members = (*configuration.voters, *configuration.learners)
        return next((each for each in members if get_node_number(each) == self.number), 0)

    @property
    def has_replica(self) -> bool:
        """Whether the node is up, and runs a replica, which may be that of a former member."""
        return self.up and GROUP in self.runtime.replicas and not self.replica.stopped

    @property
    def serves(self) -> bool:
        """Whether the node runs the replica that the newest map places on it."""
        return self.has_replica and self.replica.replica == self.member_id

    @property
    def is_voting(self) -> bool:
        """Whether the replica is running and not rejoining, so it votes and counts for commits."""
        return self.serves and not self.state.metadata.rejoining

    @property
    def configuration(self) -> Configuration:
        return self.runtime.host.configuration(GROUP)

    @property
    def commit(self) -> int:
        return self.runtime.host.status(GROUP).commit_index

    @property
    def applied(self) -> int:
        return self.store.applied(GROUP)[0]

    @property
    def log_end(self) -> tuple[int, int]:
        """The term and index of the last log entry."""
        last = self.state.last_index
        return self.term_at(last) or 0, last

    @property
    def state(self) -> GroupState:
        """The store's cached group state. Unlike load(), this does not read and verify the log."""
        return self.store._state(GROUP)

    def term_at(self, index: int) -> int | None:
        base = self.state.metadata.base
        return base.term if index == base.index else self.store.log(GROUP).term(index)


def format_address(number: int) -> str:
    """Return the address of a node, at which no real socket is ever opened."""
    return f"127.0.0.1:{number}"
