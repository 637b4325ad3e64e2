"""One node of the simulated cluster.

It runs the production store, hosting, repair, recovery and backup code around a fake consensus
layer, for which the simulation decides the leader and the commit index.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from mailraft.internal.v1 import recovery_service_pb2
from mailraft.node.admin.backup import BackupService
from mailraft.node.admin.packs import PackService
from mailraft.node.common.interfaces import (
    ApplyWrite,
    Configuration,
    GroupId,
    HardState,
    Peer,
    ReplicaId,
    SaveHardState,
    get_node_number,
)
from mailraft.node.common.throttle import BackgroundBudget
from mailraft.node.consensus.messages import GroupStatus, ReleaseLog
from mailraft.node.consensus.quorum_reads import ReplicaPosition
from mailraft.node.engine.disk_space import DiskReserve
from mailraft.node.engine.files import quarantine
from mailraft.node.engine.groups import GroupState
from mailraft.node.engine.options import StoreOptions
from mailraft.node.recovery.service import RecoveryService
from mailraft.node.recovery.witness_log import read_local_log
from mailraft.node.repair.copies import KeptCopies
from mailraft.node.repair.quarantine_release import COMPLETE_CHECKS
from mailraft.node.repair.rebuild import open_store
from mailraft.node.repair.repairs import RepairManager
from mailraft.node.replica.changes import ReplicaChanges
from mailraft.node.replica.shard import Leadership, Replica
from mailraft.node.runtime.copy_space import CopySpace
from mailraft.node.runtime.hosting import ReplicaManager
from mailraft.node.runtime.loop import now_s

if TYPE_CHECKING:
    from tests.sim.disasters.cluster import SimulatedCluster

GROUP = 1
SILENT_S = 3600.0  # the reported time since the last leader contact if there is no leader


class SimulatedNode:
    """A simulated node. It serves once started, and its data directory survives crashes."""

    packs: PackService  # Only a node with a bucket has this service.

    def __init__(self, cluster: SimulatedCluster, number: int, directory: Path) -> None:
        self.cluster, self.number, self.directory = cluster, number, directory
        self.up = False
        # The last (term, index) of the most recently quarantined log.
        self.quarantined_log_end = (
            0,
            0,
        )
        self.commit = 0  # the highest commit index that this node knows of
        # The replicas in the cluster map that this data directory has already seen.
        self.adopted_replicas: set[ReplicaId] = set()
        self.replicas: dict[GroupId, Replica] = {}

    # ---- lifecycle -------------------------------------------------------------------------------

    def start(self) -> None:
        """Open the store and host the replicas in the same way as NodeServer.start."""
        view: Any = FakeClusterView(self)
        others: Any = self
        self.copies = KeptCopies(self.directory)
        self.store = open_store(self.directory, view, StoreOptions())
        rebuilds = quarantine.read_reason(self.directory) is not None
        self.copy_space = CopySpace(self.store, DiskReserve(), now_s)
        runtime: Any = FakeRuntime(self)
        self.replicas = runtime.replicas
        self.hosting = ReplicaManager(view, runtime, rebuilds=rebuilds)
        self.hosting.start()
        self.repairs = RepairManager(
            self.directory,
            view,
            runtime,
            self.hosting,
            others,
            self.copies,
            peers=FakeRepairPeers(self),
            budget=BackgroundBudget(),
            abort=lambda _: None,
        )
        self.store.on_damage(self.repairs.on_file_damage)
        self.recovery = RecoveryService(
            view, runtime, self.hosting, self.copies, "simulated", self._read_witness_log
        )
        self._create_backup_services(runtime)
        self.commit = self.applied
        self.up = True

    def _create_backup_services(self, runtime: Any) -> None:
        self.backup = BackupService(cast("Any", self.cluster), runtime, BackgroundBudget())

    def crash(self) -> None:
        """Simulate a power loss, which discards all unflushed writes."""
        self.up = False
        for replica in self.replicas.values():
            replica.stop("the node is down")

    async def run_repairs(self) -> None:
        """Run enough repair passes for the node to confirm that its replicas are intact."""
        for _ in range(COMPLETE_CHECKS + 1):
            await self.repairs.run_round()

    def _read_witness_log(
        self, request: recovery_service_pb2.ReadWitnessLogRequest
    ) -> AsyncIterator[recovery_service_pb2.ReadWitnessLogResponse]:
        witness = self.cluster.nodes[get_node_number(request.span.replica_id)]
        return read_local_log(witness.store, request)

    # ---- the node's replica ----------------------------------------------------------------------

    @property
    def replica(self) -> Replica:
        return self.replicas[GROUP]

    @property
    def is_witness(self) -> bool:
        return GROUP in self.replicas and self.replica.is_witness

    @property
    def applied(self) -> int:
        return self.store.applied(GROUP)[0]

    @property
    def log_end(self) -> tuple[int, int]:
        """The term and index of the last log entry."""
        last = self.state.last_index
        return self.term_at(last) or 0, last

    @property
    def serves(self) -> bool:
        """Whether the node is up and its replica is running."""
        return self.up and GROUP in self.replicas and not self.replica.stopped

    @property
    def is_voting(self) -> bool:
        """Whether the replica is running and not rejoining, so it votes and counts for commits."""
        return self.serves and not self.state.metadata.rejoining

    @property
    def state(self) -> GroupState:
        """The store's cached group state. Unlike load(), this does not read and verify the log."""
        return self.store._state(GROUP)

    def term_at(self, index: int) -> int | None:
        base = self.state.metadata.base
        return base.term if index == base.index else self.store.log(GROUP).term(index)

    def follow(self, term: int, leader: SimulatedNode) -> None:
        """Enter `term` under the given leader."""
        if self.state.hard_state.term < term:
            vote = leader.replica.replica if self.is_voting else 0
            self.store.write([SaveHardState(GROUP, HardState(term, vote))])
        leading = leader is self
        self.replica.set_leadership(Leadership(leader.replica.replica, term, leading))

    def apply(self, upto: int) -> None:
        """Apply the committed entries up to `upto`, as the runtime does."""
        self.commit = max(self.commit, upto)
        while self.applied < upto and not self.is_witness:
            for entry in self.store.log(GROUP).entries(self.applied + 1, upto, 1 << 20):
                result = self.replica.machine.apply(self.replica.view, entry)
                write = ApplyWrite(GROUP, entry.index, entry.term, result.effects)
                self.store.write([write])
                self.replica.on_applied(entry, result)
                self.cluster.notify_applied(self, entry)

    # ---- the DigestExchange interface ------------------------------------------------------------

    def is_served(self, _group: GroupId) -> bool:
        return self.cluster.leader is not None

    def are_bodies_missing(self, _group: GroupId) -> bool:
        return False

    async def run_round(self) -> None:
        """Do nothing, because the simulation queries the other replicas directly."""

    def list_serving_peers(self, _group: GroupId) -> frozenset[ReplicaId]:
        return frozenset(
            each.replica.replica
            for each in self.cluster.members()
            if each is not self and each.serves
        )


class FakeRepairPeers:
    """Passes a node's repair requests to the other nodes that it can reach."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node

    def list_nodes(self) -> list[int]:
        return [each for each in self._node.cluster.nodes if each != self._node.number]

    async def read_bodies(self, node, group, positions, _timeout_s):
        peer = await self._reach(node)
        return peer and await peer.repairs.body_finder.find(group, positions)

    async def request_rebuild(self, node, groups):
        peer = await self._reach(node)
        response = peer and peer.repairs.answer(self._node.number, groups)
        await self._delay()
        return response

    async def _reach(self, number: int) -> SimulatedNode | None:
        await self._delay()
        cluster = self._node.cluster
        peer = cluster.nodes.get(number)
        is_cut_off = not cluster.unreachable.isdisjoint((number, self._node.number))
        return peer if peer is not None and peer.up and not is_cut_off else None

    async def _delay(self) -> None:
        for _ in range(self._node.cluster.rng.randrange(4)):
            await asyncio.sleep(0)


class FakeClusterView:
    """A fake ClusterView in which all nodes see each cluster map change at the same time."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self.cluster_id, self.node = node.cluster.id, node.number

    @property
    def epoch(self) -> int:
        return self._node.cluster.epoch

    @property
    def feature_level(self) -> int:
        return self._node.cluster.map().feature_level

    def peers(self) -> Sequence[Peer]:
        return ()

    def groups(self) -> Sequence[tuple[GroupId, Configuration]]:
        configuration = self._node.cluster.configuration
        is_member = any(get_node_number(each) == self.node for each in configuration.voters)
        return [(GROUP, configuration)] if is_member else []

    def configuration_version(self, _group: GroupId) -> int:
        return self._node.cluster.configuration.version

    def members(self, _group: GroupId) -> Configuration | None:
        return self._node.cluster.configuration

    def list_children(self, group: int) -> dict[int, int]:
        return {}

    def is_split_off(self, group: int) -> bool:
        return False

    def is_new(self, replica: ReplicaId) -> bool:
        return replica not in self._node.adopted_replicas

    def is_saved_map_intact(self) -> bool:
        return True

    needs_saving = False

    def rewrite_saved_map(self) -> None:
        """Do nothing, because this view has no file."""

    def save_adopted(self) -> None:
        """Do nothing, because this view has no file."""

    def mark_adopted(self) -> None:
        for _, configuration in self.groups():
            self._node.adopted_replicas.update(configuration.voters)


class FakeRaftHost:
    """A fake Raft host that answers from the store and from the simulation's decisions."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self._running_groups: set[GroupId] = set()

    def add_group(self, _now: float, group: GroupId, *_: object, **_options: bool) -> None:
        self._running_groups.add(group)
        self._node.commit = min(self._node.commit, self._node.state.last_index)

    def hold_log(self, group: int, *, is_held: bool) -> None:
        """Do nothing, because the simulated shard is never split."""

    def remove_group(self, group: GroupId) -> None:
        self._running_groups.discard(group)

    def forget_group(self, group: GroupId) -> None:
        self.remove_group(group)

    def status(self, group: GroupId) -> GroupStatus | None:
        if group not in self._running_groups:
            return None
        node, stored = self._node, self._node.store.load(group)
        leader = node.cluster.leader
        return GroupStatus(
            group,
            stored.replica,
            leader.replica.replica if leader is not None else 0,
            stored.hard_state.term,
            leader is node,
            node.commit,
            stored.last_index,
        )

    def configuration(self, group: GroupId) -> Configuration | None:
        if group not in self._running_groups:
            return None
        stored = self._node.store.load(group)
        newest = stored.configurations[-1][1] if stored.configurations else None
        return newest or stored.base.configuration

    def position(self, group: GroupId, applied_index: int) -> ReplicaPosition | None:
        configuration = self.configuration(group)
        if configuration is None:
            return None
        stored = self._node.store.load(group)
        return ReplicaPosition(
            stored.replica,
            applied_index,
            stored.last_index,
            configuration.version,
            configuration.voters,
            stored.rejoining,
        )

    def log_end(self, group: GroupId) -> tuple[int, int]:
        return self._node.log_end if group in self._running_groups else (0, 0)

    def leader_heard_s(self, _group: GroupId) -> float:
        return now_s() - (SILENT_S if self._node.cluster.leader is None else 0.0)

    def in_contact(self, _group: GroupId) -> frozenset[ReplicaId]:
        return self._node.cluster.list_voters_in_contact(self._node)

    def match_indexes(self, _group: GroupId) -> Mapping[ReplicaId, int]:
        return self._node.cluster.get_match_indexes(self._node)


class FakeRuntime:
    """A fake Runtime that performs all requested work immediately."""

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node
        self.store, self.host = node.store, FakeRaftHost(node)
        self.copy_space = node.copy_space
        self.replicas: dict[GroupId, Replica] = {}
        self.changes = ReplicaChanges()
        self.observe_command = lambda *_: None
        self.unreadable_replicas: dict[GroupId, str] = {}

    def list_stalled(self) -> dict[GroupId, str]:
        return {}

    async def transfer(self, _group: GroupId, *, deadline_s: float) -> bool:
        """Keep the leadership, because the simulation holds the elections."""
        return False

    def submit(self, event: ReleaseLog) -> None:
        """Keep the log, because the simulation decides when it is compacted."""
        assert isinstance(event, ReleaseLog)

    def notify_pending(self, _group: GroupId) -> None:
        self._node.cluster.process_requests(self._node)

    def watch_durability(self, _group: GroupId) -> None:
        """Do nothing, because no simulated write waits for more than a majority."""

    async def run_between_steps(self, work: Any) -> None:
        work()

    async def wait_durable(self) -> None:
        self._node.store.flush()
