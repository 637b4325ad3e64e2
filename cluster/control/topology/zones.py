"""The separation rules for replicas across hosts and zones, and each node's fair share of replicas.

Two replicas of a shard never share a host. Replicas are spread over the zones as evenly as the
zones' hosts allow, which is one per zone if there are enough zones. Losing a zone therefore loses
as few replicas as possible.

If even spreading leaves a choice, the leader zones get up to a majority of each shard's replicas,
so that a leader there can commit without waiting for another zone.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from mailraft.router.core.ring import WEIGHT_SHARE_MILLI
from mailraft.v1 import cluster_pb2


class PlacementError(ValueError):
    """The nodes cannot hold that many replicas in separate failure domains.

    The error message gives the reason.
    """


@dataclass(frozen=True, slots=True)
class PlacementNode:
    """The properties of a node that matter for placement.

    A node without a host counts as a separate host, and a host without a zone as a separate zone.
    """

    id: int
    zone: str = ""
    host: str = ""
    weight_milli: int = WEIGHT_SHARE_MILLI
    state: cluster_pb2.NodeState.ValueType = cluster_pb2.NODE_STATE_ACTIVE
    witness: bool = False
    in_leader_zone: bool = False

    @classmethod
    def from_proto(
        cls, node: cluster_pb2.Node, leader_zones: Collection[str] = ()
    ) -> PlacementNode:
        """Convert a node of the cluster map. A node without a state, as in 0.1.0, is active."""
        state = node.state or cluster_pb2.NODE_STATE_ACTIVE
        in_leader_zone = node.zone in leader_zones and not node.witness
        return cls(
            node.id, node.zone, node.host, node.weight_milli, state, node.witness, in_leader_zone
        )

    @property
    def host_key(self) -> str:
        return self.host or f"\0{self.id}"

    @property
    def zone_key(self) -> str:
        return self.zone or f"\0{self.host_key}"

    @property
    def can_hold(self) -> bool:
        """Whether the node may keep its replicas.

        A draining node may, because it is only being restarted.
        """
        return self.weight_milli > 0 and self.state in _STATES_WITH_REPLICAS

    @property
    def can_accept(self) -> bool:
        """Whether the node may receive new replicas and leaderships."""
        return self.weight_milli > 0 and self.state == cluster_pb2.NODE_STATE_ACTIVE


_STATES_WITH_REPLICAS = (
    cluster_pb2.NODE_STATE_ACTIVE,
    cluster_pb2.NODE_STATE_DRAINING,
    cluster_pb2.NODE_STATE_DRAINED,
)


class Topology:
    """The nodes that may hold replicas, and the separation rules for a replication factor.

    The constructor raises PlacementError if the nodes cannot satisfy the rules.
    """

    def __init__(self, nodes: Iterable[PlacementNode], replication: int) -> None:
        self.nodes = {
            node.id: node for node in sorted(nodes, key=lambda node: node.id) if node.can_hold
        }
        self.replication = replication
        self._zone_of = {node.id: node.zone_key for node in self.nodes.values()}
        self._host_of = {node.id: node.host_key for node in self.nodes.values()}
        self._hosts = _group_hosts_by_zone(self.nodes.values())
        hosts = sum(map(len, self._hosts.values()))
        if replication < 1:
            raise PlacementError(f"at least 1 replica is required, not {replication}")
        if hosts < replication:
            raise PlacementError(
                f"{replication} replicas need as many hosts, but only {hosts} can hold replicas"
            )
        # Every zone gets this many replicas of each shard, if it has enough hosts.
        self._level = max(
            level for level in range(replication + 1) if self._count_placed(level) <= replication
        )
        # This many zones get one additional replica.
        self._extra = replication - self._count_placed(self._level)
        self._leader_zones = {node.zone_key for node in self.nodes.values() if node.in_leader_zone}
        self._reserved = self._count_reserved()

    def _count_reserved(self) -> int:
        """Return how many of the additional replicas must be in leader zones."""
        placed = sum(min(len(self._hosts[zone]), self._level) for zone in self._leader_zones)
        missing = max(0, self.replication // 2 + 1 - placed)
        # The replacement of a lost replica must not wait for a node that is down or drained.
        accepting = _group_hosts_by_zone(node for node in self.nodes.values() if node.can_accept)
        available = sum(len(accepting.get(zone, ())) > self._level for zone in self._leader_zones)
        # Balancing divides by each node's share, so one replica remains for the other zones.
        return min(missing, available, self._extra, self.replication - 1)

    def _count_placed(self, level: int) -> int:
        return sum(min(len(hosts), level) for hosts in self._hosts.values())

    def is_separated(self, node: int, other_nodes: Sequence[int]) -> bool:
        """Return whether `node` may hold a replica of a shard with valid replicas on `other_nodes`.

        Any valid partial set can be completed to `replication` replicas, because the valid sets
        form a matroid. Greedy choices therefore never reach a dead end.
        """
        host, zone = self._host_of[node], self._zone_of[node]
        in_zone = 0
        for other in other_nodes:
            if self._zone_of[other] == zone:
                if self._host_of[other] == host:
                    return False
                in_zone += 1
        if not self._level and not self._reserved:
            return not in_zone
        if in_zone != self._level:
            return in_zone < self._level
        counts = Counter(self._zone_of[other] for other in other_nodes)
        with_extra = {each for each, count in counts.items() if count > self._level}
        if len(with_extra) >= self._extra:
            return False
        if zone in self._leader_zones:
            return True
        return len(with_extra - self._leader_zones) < self._extra - self._reserved

    def shares(self, shards: int) -> dict[int, float]:
        """Return how many replicas each node should hold: by weight, as far as the rules allow.

        A host holds at most one replica of each shard, and a zone holds the number that even
        spreading requires, regardless of its weight.
        """
        node_shares = {}
        for zone, in_zone in self._compute_zone_shares(shards).items():
            hosts = self._hosts[zone]
            weights = [_sum_weights(nodes) for nodes in hosts.values()]
            on_hosts = _split(in_zone, weights, [0] * len(hosts), [shards] * len(hosts))
            for on_host, weight, nodes in zip(on_hosts, weights, hosts.values(), strict=True):
                for node in nodes:
                    # Rounded, so that 49 is never 49.000000001, whose ceiling is 50.
                    node_shares[node.id] = round(on_host * node.weight_milli / weight, 9)
        return node_shares

    def _compute_zone_shares(self, shards: int) -> dict[str, float]:
        shares = self._divide(list(self._hosts), shards, self.replication)
        inside = [zone for zone in self._hosts if zone in self._leader_zones]
        outside = [zone for zone in self._hosts if zone not in self._leader_zones]
        required = self._reserved + sum(min(len(self._hosts[zone]), self._level) for zone in inside)
        if sum(shares[zone] for zone in inside) < shards * required - _EXACT:
            shares |= self._divide(inside, shards, required)
            shares |= self._divide(outside, shards, self.replication - required)
        return shares

    def _divide(self, names: Sequence[str], shards: int, replicas: int) -> dict[str, float]:
        """Divide this many replicas of every shard among the named zones."""
        zones = [self._hosts[name] for name in names]
        max_per_zone = self._level + (1 if self._extra else 0)
        parts = _split(
            shards * replicas,
            [_sum_weights(itertools.chain(*hosts.values())) for hosts in zones],
            [shards * min(len(hosts), self._level) for hosts in zones],
            [shards * min(len(hosts), max_per_zone) for hosts in zones],
        )
        return dict(zip(names, parts, strict=True))


def _group_hosts_by_zone(
    nodes: Iterable[PlacementNode],
) -> dict[str, dict[str, list[PlacementNode]]]:
    zones: dict[str, dict[str, list[PlacementNode]]] = {}
    zone_of: dict[str, str] = {}
    for node in nodes:
        if zone_of.setdefault(node.host_key, node.zone_key) != node.zone_key:
            raise PlacementError(f"host {node.host} is in more than one zone: see node {node.id}")
        zones.setdefault(node.zone_key, {}).setdefault(node.host_key, []).append(node)
    return zones


def _sum_weights(nodes: Iterable[PlacementNode]) -> int:
    return sum(node.weight_milli for node in nodes)


def _split(
    total: float, weights: Sequence[int], floors: Sequence[int], ceilings: Sequence[int]
) -> list[float]:
    """Divide `total` by weight, keeping each part between its floor and its ceiling.

    Parts that violate a limit are fixed at it and the rest is divided again. Floors or ceilings are
    fixed first, whichever have the larger total violation, as in CSS flexbox (section 9.7).
    """
    parts: dict[int, float] = {}
    while free := [part for part in range(len(weights)) if part not in parts]:
        rate = (total - sum(parts.values())) / sum(weights[part] for part in free)
        proportional = {part: rate * weights[part] for part in free}
        limited = {
            part: min(max(proportional[part], floors[part]), ceilings[part]) for part in free
        }
        violation = sum(limited.values()) - sum(proportional.values())
        parts |= {
            part: size
            for part, size in limited.items()
            if abs(violation) < _EXACT or (size - proportional[part]) * violation > 0
        }
    return [parts[part] for part in range(len(weights))]


_EXACT = 1e-6
