"""A cluster with one shard, whose nodes run the real server with its Raft, in virtual time.

This class stands in for the meta group and the controller: it changes the members of the shard, and
publishes the cluster map, which reaches each node late.
"""

from __future__ import annotations

import asyncio
import copy
import shutil
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from tests.sim.disasters.network import SimulatedNetwork
from tests.sim.disasters.nodes import GROUP, SimulatedNode, format_address
from tests.sim.disasters.violations import GuaranteeViolation, ViolationKind

from mailraft.client import AsyncClient
from mailraft.cluster.backup.node_client import BackupNodeClient
from mailraft.cluster.control.topology import mapfile
from mailraft.node.common.interfaces import (
    Configuration,
    Entry,
    ReplicaId,
    get_node_number,
    is_witness,
    replica_id,
)
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.consensus.messages import ReleaseLog
from mailraft.node.consensus.settings import RaftSettings
from mailraft.node.peers.snapshot_sender import OUTAGE_S_MAX
from mailraft.node.runtime.loop import now_s
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels
from mailraft.wire.credentials import Insecure

WAIT_S_MAX = 30.0
MAP_INTERVAL_S = 0.1


class ClusterObserver:
    """Receives the events of a cluster's shard, and ignores them."""

    def on_appended(self, node: SimulatedNode, entries: Sequence[Entry]) -> None:
        """Handle the entries that a node has just added to its log."""

    def on_applied(self, node: SimulatedNode, entry: Entry) -> None:
        """Handle the entry that a node has just applied."""

    def on_forced(self, node: SimulatedNode) -> None:
        """Handle a replica that has just become the only voter."""


class SimulatedCluster:
    """The nodes of one cluster. Await `start` before you use it."""

    def __init__(
        self,
        name: str,
        directory: Path,
        network: SimulatedNetwork,
        *,
        size: int = 3,
        witness: bool = False,
        observer: ClusterObserver | None = None,
    ) -> None:
        """With `witness`, the last node is a witness."""
        self.id = name
        self.network = network
        self.observer = observer or ClusterObserver()
        self.nodes: dict[int, SimulatedNode] = {}
        self.unreachable: frozenset[int] = frozenset()  # These are cut off from all other nodes.
        self.blocks_calls = True  # Otherwise, a partition concerns only the port of Raft.
        self.is_hidden = False  # The operator and the clients cannot reach a hidden cluster.
        self._directory = directory
        self._incarnation = 1
        rng = network.rng
        self.releases_logs = rng.random() < 0.5
        # Small messages let a replica be interrupted in the middle of catching up.
        message_bytes = rng.choice((300, 1 << 20))
        self.raft_settings = RaftSettings(
            message_bytes=message_bytes,
            send_window_bytes=4 * message_bytes,
            compaction=CompactionLimits(rng.choice((16, 10_000, 10_000))),
        )
        numbers = [next(network.node_numbers) for _ in range(size)]
        nodes = [_describe_node(n, witness=witness and n == numbers[-1]) for n in numbers]
        self.map = mapfile.make(nodes, 1, cluster_id=name)
        self.map.feature_level = feature_levels.LEVEL
        voters = sorted(each.replica_id for each in self.map.shards[0].replicas)
        self.configuration = Configuration(1, tuple(voters))

    async def start(self) -> None:
        for each in self.map.nodes:
            await self._start_node(each.id)
        self._start_publisher()
        await self.wait_until(lambda: self.is_level, "the first election")

    def connect(self) -> AsyncClient:
        """Return a new client, which knows the nodes that exist now."""
        addresses = [format_address(each) for each in self.nodes]
        return AsyncClient(addresses, insecure=True, direct=True)

    def connect_backup(self) -> BackupNodeClient:
        return BackupNodeClient(self.get_hinted_map(), Insecure(), self._fetch_map)

    # ---- the state of the shard ------------------------------------------------------------------

    def members(self) -> list[SimulatedNode]:
        """Return the voters in the newest map that have not been permanently lost."""
        numbers = [get_node_number(each) for each in self.configuration.voters]
        return [self.nodes[number] for number in numbers if number in self.nodes]

    def list_full_members(self) -> list[SimulatedNode]:
        return [each for each in self.members() if not is_witness(each.member_id)]

    def list_followers(self) -> list[SimulatedNode]:
        """Return the full members other than the leader."""
        leader = self.leader
        return [each for each in self.list_full_members() if each is not leader]

    @property
    def leader(self) -> SimulatedNode | None:
        """The node that believes that it leads, in the newest history and term, or None."""
        running = (each for each in self.nodes.values() if each.has_replica)
        leading = [each for each in running if each.replica.leadership.leading]
        return max(leading, key=lambda each: each.log_end[::-1], default=None)

    @property
    def can_serve(self) -> bool:
        """Whether a majority of the voters, with a full one among them, is connected."""
        voters = self.configuration.voters
        connected = [each for each in self.members() if self._is_connected(each)]
        voting = [each for each in connected if each.is_voting]
        has_state = any(not is_witness(each.member_id) for each in voting)
        return has_state and len(voting) > len(voters) // 2

    @property
    def is_settled(self) -> bool:
        """Whether a leader is in contact with a majority, and has applied its whole log."""
        leader = self.leader
        if leader is None or not leader.serves or not self._is_connected(leader):
            return False
        end = leader.replica.leadership.term, leader.applied
        return self.can_serve and leader.log_end == end

    @property
    def is_level(self) -> bool:
        """Whether the shard is settled, and every member votes and has applied the whole log."""
        members = self.members()
        if not self.is_settled or not all(each.is_voting for each in members):
            return False
        end = self.leader.log_end
        applied = {each.applied for each in self.list_full_members()}
        return applied == {end[1]} and all(each.commit == end[1] for each in members)

    def _is_connected(self, node: SimulatedNode) -> bool:
        return node.number not in self.unreachable or len(self.configuration.voters) == 1

    async def settle(self) -> bool:
        """Wait for the election that is possible, and return whether the shard takes writes.

        If it does, no call that has timed out can still take effect.
        """
        await self.wait_until(lambda: self.is_settled or not self.can_serve, "an election")
        return self.is_settled

    async def wait_until(
        self,
        is_reached: Callable[[], object],
        goal: str,
        *,
        kind: ViolationKind = ViolationKind.STUCK,
        pause_s_max: float = 0.1,
        extra_s: float = 0.0,
    ) -> None:
        """Wait for something that the nodes must reach by themselves."""
        deadline_s = now_s() + WAIT_S_MAX + extra_s
        pause_s = 0.005
        while not is_reached():
            if now_s() > deadline_s:
                description = f"{goal}: {'; '.join(map(_describe_state, self.nodes.values()))}"
                raise GuaranteeViolation(kind, description)
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s_max, 1.5 * pause_s)

    # ---- faults ----------------------------------------------------------------------------------

    def isolate(self, nodes: Iterable[SimulatedNode], *, blocks_calls: bool = True) -> None:
        """Cut each of these nodes off from all others, and reconnect the rest."""
        self.unreachable = frozenset(each.number for each in nodes)
        self.blocks_calls = blocks_calls
        self.network.refresh()

    async def heal(self) -> None:
        """End the partition, and start the members that are down."""
        self.isolate(())
        for each in self.members():
            if not each.up:
                await each.start()

    def lose(self, nodes: Iterable[SimulatedNode], *, keeps_disks: bool = False) -> None:
        """Take nodes out of service for good. They stay in the map until they are removed."""
        for each in nodes:
            if each.up:
                each.crash()
            del self.nodes[each.number]
            if not keeps_disks:
                shutil.rmtree(each.directory)

    async def erase(self, node: SimulatedNode) -> None:
        """Restart a node with an empty data directory."""
        node.crash()
        shutil.rmtree(node.directory)
        await node.start()

    def split_off(self, nodes: list[SimulatedNode]) -> Self:
        """Cut off a majority, and return it as a hidden cluster with a meta group of its own."""
        other = copy.copy(self)
        other.nodes = {each.number: self.nodes.pop(each.number) for each in nodes}
        other.observer = ClusterObserver()
        other.is_hidden = True
        for each in nodes:
            each.cluster = other
        other._start_publisher()
        self.network.refresh()
        return other

    async def stop(self) -> None:
        self._publisher.cancel()
        self.lose(list(self.nodes.values()))

    async def compact(self) -> None:
        """Let each full replica remove its applied entries, unless a follower needs them."""
        for each in self.list_full_members():
            if each.serves:
                each.runtime.submit(ReleaseLog(GROUP, each.applied))
        await asyncio.sleep(0.1)

    # ---- the controller --------------------------------------------------------------------------

    async def add_node(self, *, witness: bool = False) -> SimulatedNode:
        """Start a new node, and give it a replica."""
        number = next(self.network.node_numbers)
        self.edit_map().nodes.append(_describe_node(number, witness=witness))
        node = await self._start_node(number)
        await self._add_voter(node, witness=witness)
        return node

    async def replace(self, number: int, *, witness: bool) -> SimulatedNode:
        """Move the replica of a node to a new node, and return that."""
        node = await self.add_node(witness=witness)
        await self._remove_voter(number)
        self.remove_lost_nodes()
        return node

    async def promote(self, node: SimulatedNode) -> None:
        """Replace a node's witness with a full replica."""
        await self._remove_voter(node.number)
        [entry] = [each for each in self.edit_map().nodes if each.id == node.number]
        entry.witness = False
        await self._add_voter(node, witness=False)

    def remove_lost_nodes(self) -> None:
        """Remove the nodes that were lost from the map, as `node remove --force` does."""
        for each in self.edit_map().nodes:
            if each.id not in self.nodes:
                each.state = cluster_pb2.NODE_STATE_REMOVED

    async def _start_node(self, number: int) -> SimulatedNode:
        node = SimulatedNode(self, number, self._directory / f"n{number}")
        self.nodes[number] = node
        self.network.nodes[number] = node
        await node.start()
        return node

    async def _add_voter(self, node: SimulatedNode, *, witness: bool) -> None:
        self._incarnation += 1
        learner = replica_id(node.number, self._incarnation, witness=witness)
        voters = self.configuration.voters
        await self._change_members(voters, (learner,))
        # The leader may still be trying to resume a snapshot to a lost voter. The real controller
        # replaces a node only after that has ended, and this one does not wait.
        has_lost_voter = len(self.members()) < len(voters)
        extra_s = OUTAGE_S_MAX if has_lost_voter else 0.0
        await self.wait_until(
            lambda: node.is_voting and node.log_end[0], "a new replica", extra_s=extra_s
        )
        await self._change_members(tuple(sorted((*voters, learner))), ())

    async def _remove_voter(self, number: int) -> None:
        voters = self.configuration.voters
        await self._change_members(tuple(e for e in voters if get_node_number(e) != number), ())

    async def _change_members(
        self, voters: tuple[ReplicaId, ...], learners: tuple[ReplicaId, ...]
    ) -> None:
        version = self.configuration.version
        deadline_s = now_s() + WAIT_S_MAX
        refusal = "there is no leader"
        while self.configuration.version == version:
            if now_s() > deadline_s:
                raise GuaranteeViolation(ViolationKind.STUCK, f"a change of members: {refusal}")
            if (leader := self.leader) is not None:
                change = leader.runtime.change_members(
                    GROUP, version, voters, learners, deadline_s=now_s() + 1.0
                )
                try:
                    await leader.run(change)
                except errors.MailraftError as error:
                    refusal = str(error)
            await asyncio.sleep(MAP_INTERVAL_S)
        await self.settle()

    # ---- the cluster map -------------------------------------------------------------------------

    def edit_map(self) -> cluster_pb2.ClusterMap:
        """Return the map of the next epoch, which the caller must change at once."""
        self.map = copy.deepcopy(self.map)
        self.map.epoch += 1
        return self.map

    def get_hinted_map(self) -> cluster_pb2.ClusterMap:
        hinted = copy.deepcopy(self.map)
        if (leader := self.leader) is not None:
            hinted.shards[0].leader.node_id = leader.number
            hinted.shards[0].leader.replica_id = leader.replica.replica
        return hinted

    async def _fetch_map(self) -> cluster_pb2.ClusterMap:
        return self.get_hinted_map()

    async def wait_for_map(self) -> None:
        """Wait until every node that can be reached has the newest map."""
        await self.wait_until(lambda: not self._list_outdated(), "a new map")

    def _list_outdated(self) -> list[SimulatedNode]:
        reached = [e for e in self.nodes.values() if e.up and e.number not in self.unreachable]
        newest = self.map.epoch, self.map.feature_level
        return [each for each in reached if each.server.cluster.is_older_than(*newest)]

    def _start_publisher(self) -> None:
        self._publisher = asyncio.create_task(self._publish_maps())
        self._publisher.add_done_callback(self._on_publisher_done)

    def _on_publisher_done(self, task: asyncio.Task[None]) -> None:
        with suppress(asyncio.CancelledError):
            self.network.fail(task.exception())

    async def _publish_maps(self) -> None:
        while True:
            await asyncio.sleep(MAP_INTERVAL_S)
            if (leader := self.leader) is not None:
                committed = leader.runtime.host.configuration_at(GROUP, leader.commit)
                if committed.version > self.configuration.version:
                    self._record_members(committed)
            for node in self._list_outdated():
                if self.network.rng.random() < 0.6:
                    node.server.cluster.install(self.map)
                    self.network.refresh()

    def _record_members(self, configuration: Configuration) -> None:
        self.configuration = configuration
        [shard] = self.edit_map().shards
        shard.configuration_version = configuration.version
        del shard.replicas[:]
        for role, members in (
            (cluster_pb2.REPLICA_ROLE_VOTER, configuration.voters),
            (cluster_pb2.REPLICA_ROLE_LEARNER, configuration.learners),
        ):
            for each in members:
                shard.replicas.add(
                    replica_id=each,
                    node_id=get_node_number(each),
                    role=role,
                    witness=is_witness(each),
                )


def _describe_node(number: int, *, witness: bool) -> cluster_pb2.Node:
    return cluster_pb2.Node(
        id=number,
        name=f"n{number}",
        address=format_address(number),
        weight_milli=1000,
        witness=witness,
    )


def _describe_state(node: SimulatedNode) -> str:
    if not node.has_replica:
        return f"n{node.number} has no replica" if node.up else f"n{node.number} is down"
    status = node.runtime.host.status(GROUP)
    damage = [each.cause for each in node.repairs.list_damage()]
    return f"n{node.number}: {status}, voting: {node.is_voting}, applied: {node.applied} {damage}"
