"""A World whose nodes run the mail state machine, the mail handlers and cold storage.

Unlike in the disaster simulator, elections, partitions, snapshots and changes of the members are
those of the real Raft code, and they happen while threads wait for the bucket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from random import Random
from types import SimpleNamespace
from typing import Any

from tests.sim.cold.event_loop import NodeEventLoop
from tests.sim.cold.monitor import PackMonitor
from tests.sim.cold.storage import GROUP, HOUR_MS, ColdNode, SimulatedColdStorage
from tests.sim.disasters.clock import START_MS, SimulatedWallClock
from tests.sim.world import SimNode, World

from mailraft.node.cold.settings import ColdSettings
from mailraft.node.common.interfaces import ApplyWrite, Configuration, Entry, ReplicaId, is_witness
from mailraft.node.consensus.messages import (
    Outcome,
    ProposalAppended,
    ProposalDiscarded,
    ProposalRejected,
    ReadIndex,
    ReadReady,
    ReadRejected,
    Ready,
)
from mailraft.node.mailstore.machine import MailStateMachine
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.wire import feature_levels

# The wall clock runs this fast, so that purges and grace periods fit into a history.
WALL_MS_PER_S = 4 * HOUR_MS
CALL_WAIT_S = 1.0
THREAD_S, SLOW_THREAD_S, SLOW_THREADS = (0.001, 0.01), (0.1, 1.5), 0.02


class NodeProcess(ColdNode):
    """One run of a node. It passes requests to the Raft host as the product's runtime does."""

    def __init__(self, world: ColdWorld, node: SimNode) -> None:
        self.world, self.node, self.loop = world, node, NodeEventLoop(world, node)
        self.is_in_step = False
        self._replica = Replica(
            GROUP,
            world.replicas[GROUP, node.number],
            MailStateMachine(),
            node.disk.view(GROUP),
            node.disk.applied(GROUP)[0],
            wake=lambda: self.loop.call_soon(self.submit_requests),
            now=self.loop.time,
            consensus=self,
        )
        view = SimpleNamespace(
            cluster_id="sim",
            node=node.number,
            epoch=1,
            feature_level=feature_levels.LEVEL,
            peers=tuple,
        )
        super().__init__(world.storage, view, node.disk, CALL_WAIT_S)

    def submit_requests(self) -> None:
        if self.replica.stopped:
            return
        while (token := self.replica.next_read()) is not None:
            self.world.deliver_event(self.number, ReadIndex(GROUP, token))
        while (proposal := self.replica.next_entry()) is not None:
            self.world.deliver_event(self.number, proposal)

    def on_ready(self, ready: Ready) -> None:
        for result in ready.snapshot_results:
            if result.installed:
                self.replica.on_snapshot_installed(self.store.view(GROUP), result.index)
        for status in ready.changed:
            leader = 0 if is_witness(status.leader) else status.leader
            leading = status.leading and bool(leader)
            if self.is_in_step and self.replica.leadership.leading and not leading:
                self.storage.counts["leaders that were deposed during a step"] += 1
            self.replica.set_leadership(Leadership(leader, status.term, leading))
        for outcome in ready.outcomes:
            if outcome.token:  # The changes of the members have no token and no caller.
                self._on_outcome(outcome)
        if self.replica.has_waiting:
            self.loop.call_soon(self.submit_requests)

    def _on_outcome(self, outcome: Outcome) -> None:
        match outcome:
            case ProposalAppended(token, _, index, term):
                self.replica.on_appended(token, index, term)
            case ProposalRejected(token):
                self.replica.on_rejected(token)
            case ProposalDiscarded(token):
                self.replica.on_discarded(token)
            case ReadReady(token, _, index):
                self.replica.on_read_index(token, index)
            case ReadRejected(token):
                self.replica.on_read_rejected(token)

    # ---- the ColdNode interface ------------------------------------------------------------------

    @property
    def replica(self) -> Replica:
        return self._replica

    def get_settings(self) -> ColdSettings:
        return self.world.cold_settings

    def get_members(self) -> Configuration:
        return self.world._configuration(self.node, GROUP)

    def find_peer(self, number: int) -> ColdNode | None:
        is_cut = {(self.number, number), (number, self.number)} & self.world.cut
        return (
            None if is_cut or self.world.nodes[number].stopped else self.world.processes.get(number)
        )

    def now_s(self) -> float:
        return self.loop.time()

    def timer_s(self) -> float:
        return self.loop.time()

    def stamp_ms(self) -> int:
        return self.world.wall_clock.now_ms

    async def pause(self, function_name: str, *, is_done: bool) -> None:
        rng = self.world.rng
        is_slow = self.storage.bucket.fault_rate and rng.random() < SLOW_THREADS
        await asyncio.sleep(rng.uniform(*(SLOW_THREAD_S if is_slow else THREAD_S)))

    # ---- the ConsensusStatus interface -----------------------------------------------------------

    def leader_heard_s(self) -> float:
        return self.node.host.leader_heard_s(GROUP) if self.node.host else 0.0

    def lease_index(self) -> int:
        return self.world.lease_index(self.node, GROUP)

    def in_contact(self) -> frozenset[ReplicaId]:
        return self.node.host.in_contact(GROUP) if self.node.host else frozenset()

    def durable(self) -> Mapping[ReplicaId, int]:
        return self.node.host.match_indexes(GROUP) if self.node.host else {}

    def feature_level(self) -> int:
        return feature_levels.LEVEL

    def watch_durability(self) -> None:
        """Do nothing, because no simulated write waits for more than a majority."""


class _WorldWallClock(SimulatedWallClock):
    def __init__(self, world: World) -> None:
        self._world = world

    @property
    def now_ms(self) -> int:  # type: ignore[override]
        return START_MS + int(self._world.now * WALL_MS_PER_S)


class ColdWorld(World):
    """A world with one shard. `on_start` is called with each new process of a full replica."""

    def __init__(self, seed: int, on_start: Callable[[NodeProcess], None], **options: Any) -> None:
        rng = Random(f"settings {seed}")
        self.cold_settings = ColdSettings(
            after_ms=rng.choice((1, HOUR_MS)),
            grace_ms=rng.choice((1, 4)) * HOUR_MS,
            repack_after_ms=rng.choice((1, 4)) * HOUR_MS,
            pack_bytes=rng.choice((200, 4096)),
            pack_wait_ms=HOUR_MS // 2,
        )
        self.storage, self.wall_clock = SimulatedColdStorage(seed), _WorldWallClock(self)
        self.storage.bucket.fault_rate = rng.choice((0.01, 0.03, 0.1))
        self.monitor = PackMonitor(self.storage, self.cold_settings.grace_ms)
        self.storage.bucket.on_delete = lambda name: self.monitor.on_delete(
            name, self.wall_clock.now_ms
        )
        self.processes: dict[int, NodeProcess] = {}
        self._on_start = on_start
        super().__init__(seed, groups=1, **options)

    def start(self, number: int) -> None:
        if number not in self.processes and number not in self.destroyed:
            process = self.processes[number] = NodeProcess(self, self.nodes[number])
            if not process.replica.is_witness:
                self._on_start(process)
        super().start(number)

    def crash(self, number: int, *, unnoticed: bool = False) -> None:
        if number in self.processes:
            self.storage.counts["crashes during a step"] += self.processes[number].is_in_step
            self._end_process(number)
        super().crash(number, unnoticed=unnoticed)

    def resume(self, number: int) -> None:
        node = self.nodes[number]
        if number in self.processes and node.stopped:
            # The coroutines continue before the node has learned what it has missed.
            node.stopped = False
            self.processes[number].loop.resume()
            node.stopped = True
        super().resume(number)

    def close(self) -> None:
        for number in list(self.processes):
            self._end_process(number)

    def _end_process(self, number: int) -> None:
        process = self.processes.pop(number)
        process.replica.stop("the node is down")
        process.loop.close()

    def _watch(self, node: SimNode, ready: Ready) -> None:
        super()._watch(node, ready)
        self.processes[node.number].on_ready(ready)

    def _apply(self, node: SimNode, group: int, entry: Entry) -> None:
        self.watch.on_apply(group, entry)
        replica = self.processes[node.number].replica
        result = replica.machine.apply(replica.view, entry)
        node.disk.write([ApplyWrite(group, entry.index, entry.term, result.effects)])
        self.monitor.on_applied(replica.view, entry.index, ())
        replica.on_applied(entry, result)
