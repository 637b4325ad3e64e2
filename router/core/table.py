"""The routing table, which maps accounts to slots, shards, replicas and addresses, and knows
leaders.

The cluster map is immutable and is replaced entirely when its epoch rises. Leaders are kept in a
small cache of hints, in which the hint with the higher Raft term wins.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from mailraft.v1 import cluster_pb2, error_pb2
from mailraft.wire import bodies, callees, errors
from mailraft.wire.slots import SLOTS, compute_slot

# This pseudo shard number stands for the whole cluster. Its leader is that of the meta group.
CLUSTER = -1


class WrongClusterError(ValueError):
    """The cluster map or the server belongs to a different cluster."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The location of a replica or node. A `node_id` of 0 means that only the address is known."""

    node_id: int
    address: str
    replica_id: int = 0
    voter: bool = True
    zone: str = ""


@dataclass(frozen=True, slots=True)
class KnownLeader:
    endpoint: Endpoint | None  # None means that the leader is unknown, but the term still applies.
    term: int


_NO_LEADER = KnownLeader(None, 0)


class ClusterTopology:
    """An immutable cluster map with indexes for looking up shards and replicas."""

    def __init__(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        if cluster_map.slot_count not in (0, SLOTS):
            raise ValueError(
                f"the cluster map has {cluster_map.slot_count} slots instead of {SLOTS}"
            )
        self.map = cluster_map
        self.cluster_id = cluster_map.cluster_id
        self.epoch = cluster_map.epoch
        self.policy = cluster_map.policy
        self.feature_level = cluster_map.feature_level
        # All nodes support it.
        self.dictionary = bodies.max_dictionary_for_level(cluster_map.feature_level)
        self.nodes: Mapping[int, cluster_pb2.Node] = {node.id: node for node in cluster_map.nodes}
        self.shards: Mapping[int, cluster_pb2.Shard] = {
            shard.id: shard for shard in cluster_map.shards
        }
        ranges = sorted(cluster_map.slots, key=lambda each: each.first_slot)
        next_slot = 0
        for each in ranges:
            if each.first_slot != next_slot or each.shard not in self.shards:
                raise ValueError(f"slot {next_slot} has no shard in the cluster map")
            next_slot = each.last_slot + 1
        if next_slot != SLOTS:
            raise ValueError(f"slot {next_slot} has no shard in the cluster map")
        self._first_slots = [each.first_slot for each in ranges]
        self._range_shards = [each.shard for each in ranges]
        self._endpoints = {shard.id: self._list_endpoints(shard) for shard in cluster_map.shards}
        self.cluster_endpoints = tuple(
            Endpoint(node.id, node.address, zone=node.zone)
            for node in cluster_map.nodes
            if node.state != cluster_pb2.NODE_STATE_REMOVED and node.address
        )
        # The targets of a placeholder map, which has no epoch, may be any servers.
        self.callees: Mapping[str, str] = {
            each.address: callees.name_node(self.cluster_id, each.node_id, each.address)
            for each in self.cluster_endpoints
            if self.epoch
        }
        self.voters: Mapping[int, tuple[Endpoint, ...]] = {
            shard: tuple(endpoint for endpoint in self.get_endpoints(shard) if endpoint.voter)
            for shard in (CLUSTER, *self.shards)
        }

    def find_shard(self, account_id: str) -> int:
        return self.find_shard_by_slot(compute_slot(account_id))

    def find_shard_by_slot(self, slot: int) -> int:
        return self._range_shards[bisect(self._first_slots, slot) - 1]

    def list_boundaries(self, slots: range) -> list[int]:
        """Return the slots within a range, other than its first, at which another shard begins."""
        first = bisect(self._first_slots, slots.start)
        end = bisect(self._first_slots, slots.stop - 1)
        return self._first_slots[first:end]

    def get_endpoints(self, shard: int) -> tuple[Endpoint, ...]:
        """Return the endpoints of a shard's full replicas, or of all nodes for CLUSTER.

        Raises ShardNotFoundError for an unknown shard.
        """
        if shard == CLUSTER:
            return self.cluster_endpoints
        try:
            return self._endpoints[shard]
        except KeyError:
            raise errors.ShardNotFoundError(f"shard {shard} does not exist") from None

    def _list_endpoints(self, shard: cluster_pb2.Shard) -> tuple[Endpoint, ...]:
        return tuple(
            Endpoint(
                replica.node_id,
                self.nodes[replica.node_id].address,
                replica.replica_id,
                replica.role != cluster_pb2.REPLICA_ROLE_LEARNER,
                self.nodes[replica.node_id].zone,
            )
            for replica in shard.replicas
            if replica.node_id in self.nodes and not replica.witness
        )


class RoutingTable:
    """The newest known cluster map, together with the last known leader of each shard."""

    def __init__(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        self.topology = ClusterTopology(cluster_map)
        self._leaders: dict[int, KnownLeader] = {}
        self._version = 0
        self.on_change: Callable[[], None] = lambda: None  # This is called when `version` rises.
        # This is called with each newer map.
        self.on_map: Callable[[cluster_pb2.ClusterMap], None] = lambda _: None
        self._install_hints(cluster_map)

    @property
    def epoch(self) -> int:
        return self.topology.epoch

    @property
    def version(self) -> int:
        """A counter that rises when a new map is installed or a new leader becomes known."""
        return self._version

    def install(self, cluster_map: cluster_pb2.ClusterMap) -> bool:
        """Install a cluster map if it is newer, and its leader hints in any case.

        Return True if the map was newer. Raises WrongClusterError for a map of another cluster.
        """
        known_cluster_id = self.topology.cluster_id
        if (
            cluster_map.cluster_id
            and known_cluster_id
            and cluster_map.cluster_id != known_cluster_id
        ):
            raise WrongClusterError(
                f"the cluster map belongs to cluster {cluster_map.cluster_id}, not to "
                f"{known_cluster_id}"
            )
        newer = cluster_map.epoch > self.epoch
        if newer:
            self.topology = ClusterTopology(cluster_map)
            self._leaders = {
                shard: get_leader
                if self._hosts_shard(shard, get_leader.endpoint)
                else KnownLeader(None, get_leader.term)
                for shard, get_leader in self._leaders.items()
                if shard == CLUSTER or shard in self.topology.shards
            }
            self.on_map(cluster_map)
            self._bump_version()
        self._install_hints(cluster_map)
        return newer

    def replace_cluster(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Install the map of another cluster, in which the known epoch and terms mean nothing."""
        self.topology = ClusterTopology(cluster_map)
        self._leaders = {}
        self.on_map(cluster_map)
        self._bump_version()
        self._install_hints(cluster_map)

    def get_callee(self, address: str) -> str:
        """Return the callee that calls to an address name, or "" if no node has that address."""
        return self.topology.callees.get(address, "")

    def get_leader(self, shard: int) -> Endpoint | None:
        known_leader = self._leaders.get(shard)
        return known_leader.endpoint if known_leader else None

    def find_bottleneck(self, account_id: str) -> str | int:
        """Return the address of an account's leader, or its shard if no leader is known.

        The calls for a shard without a majority thereby have a queue of their own.
        """
        shard = self.topology.find_shard(account_id)
        leader = self.get_leader(shard)
        return shard if leader is None else leader.address

    def list_other_voters(self, shard: int, leader: str) -> list[str]:
        """Return the addresses of a shard's other voters, which know if `leader` has been replaced.

        The list is empty for a placeholder map, because a client that uses routers must not install
        the real cluster map.
        """
        if not self.epoch or shard not in self.topology.shards:
            return []
        endpoints = self.topology.get_endpoints(shard)
        return [each.address for each in endpoints if each.voter and each.address != leader]

    def is_replaced(self, shard: int, leader: str) -> bool:
        """Return True if the known leader of a shard has an address other than `leader`."""
        known_leader = self.get_leader(shard)
        return known_leader is not None and known_leader.address != leader

    def list_leaders(self) -> list[cluster_pb2.LeaderHint]:
        """Return the known leaders of all shards as LeaderHint messages."""
        return [
            cluster_pb2.LeaderHint(
                shard=shard,
                node_id=get_leader.endpoint.node_id,
                replica_id=get_leader.endpoint.replica_id,
                term=get_leader.term,
            )
            for shard, get_leader in self._leaders.items()
            if shard != CLUSTER and get_leader.endpoint is not None and get_leader.endpoint.node_id
        ]

    def record_hint(
        self, shard: int, *, term: int, node_id: int = 0, replica_id: int = 0, address: str = ""
    ) -> bool:
        """Record the leader of a shard unless a higher term is known. Return True if it changed."""
        known_leader = self._leaders.get(shard, _NO_LEADER)
        endpoint = self._find_endpoint(shard, node_id, replica_id, address)
        if term < known_leader.term or endpoint is None:
            return False
        self._leaders[shard] = KnownLeader(endpoint, term)
        if known_leader.endpoint is not None and known_leader.endpoint.address == endpoint.address:
            return False
        self._bump_version()
        return True

    def confirm_leader(self, shard: int, endpoint: Endpoint) -> None:
        """Record an endpoint as a shard's leader because it has served a request that needs the
        leader.
        """
        known_leader = self._leaders.get(shard, _NO_LEADER)
        if known_leader.endpoint is None or known_leader.endpoint.address != endpoint.address:
            self._leaders[shard] = KnownLeader(endpoint, known_leader.term)
            self._bump_version()

    def forget_leader(self, shard: int, address: str) -> None:
        """Forget the leader of a shard if it has this address, which failed or is not the
        leader.
        """
        known_leader = self._leaders.get(shard)
        if (
            known_leader is not None
            and known_leader.endpoint is not None
            and known_leader.endpoint.address == address
        ):
            self._leaders[shard] = KnownLeader(None, known_leader.term)

    def record_failure(self, shard: int, address: str, error: errors.MailraftError) -> None:
        """Update the known leader of a shard after an attempt at `address` has failed."""
        if isinstance(
            error,
            errors.ReplicaLaggingError
            | errors.ReplyFullError
            | errors.OverloadedError
            | errors.ColdStorageUnavailableError,
        ):
            return
        self.forget_leader(shard, address)
        self.record_redirect(shard, error)

    def record_redirect(self, shard: int, error: errors.MailraftError) -> bool:
        """Record the leader that a NOT_LEADER error names.

        Return True if the known leader changed.
        """
        detail = error.detail
        if not isinstance(detail, error_pb2.NotLeader):
            return False
        if shard not in {detail.shard, CLUSTER}:
            return False
        return self.record_hint(
            shard,
            term=detail.term,
            node_id=detail.leader_node_id,
            replica_id=detail.leader_replica_id,
            address=detail.leader_address,
        )

    def _find_endpoint(
        self, shard: int, node_id: int, replica_id: int, address: str
    ) -> Endpoint | None:
        for endpoint in self.topology.get_endpoints(shard):
            if replica_id and endpoint.replica_id == replica_id:
                return endpoint
            if node_id and endpoint.node_id == node_id:
                return endpoint
        node = self.topology.nodes.get(node_id)
        if node is not None and node.address:
            return Endpoint(node_id, node.address, replica_id)
        return Endpoint(node_id, address, replica_id) if address else None

    def _hosts_shard(self, shard: int, endpoint: Endpoint | None) -> bool:
        endpoints = self.topology.get_endpoints(shard)
        return endpoint is not None and any(endpoint.address == each.address for each in endpoints)

    def _install_hints(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        for shard in cluster_map.shards:
            if shard.HasField("leader") and shard.id in self.topology.shards:
                get_leader = shard.leader
                self.record_hint(
                    shard.id,
                    term=get_leader.term,
                    node_id=get_leader.node_id,
                    replica_id=get_leader.replica_id,
                )

    def _bump_version(self) -> None:
        self._version += 1
        self.on_change()
