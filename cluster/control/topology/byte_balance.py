"""Chooses the moves that bring the bytes on each node close to its fair share.

A move must leave its destination clearly less full than its source was. Each move therefore lowers
the higher of the two loads, and no sequence of moves can return to an earlier placement.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set

from mailraft.cluster.control.topology.zones import Topology

# With less mail in the cluster, sizes say little about the future, and replicas are counted.
TOTAL_BYTES_MIN = 1024**3
TOLERANCE = 0.1  # A node within this fraction of its share causes no move.
GAIN_MIN = 0.03  # Sizes must change by this fraction of a share before a move can be reversed.
FIXED_WEIGHT = 0.05  # An empty replica costs this fraction of an average one.
MOVES_MAX = 256  # This bounds the time for one plan. A rebalance plans again as it proceeds.


def is_applicable(sizes: Mapping[int, int]) -> bool:
    return sum(sizes.values()) >= TOTAL_BYTES_MIN


def compute_weights(sizes: Mapping[int, int]) -> dict[int, float]:
    """Return the weight of each shard. The mean is 1, so that loads compare with fair shares."""
    scale = (1 - FIXED_WEIGHT) * len(sizes) / max(1, sum(sizes.values()))
    return {shard: round(FIXED_WEIGHT + size * scale, 9) for shard, size in sizes.items()}


def sum_weights(
    placement: Mapping[int, Sequence[int]], weights: Mapping[int, float]
) -> defaultdict[int, float]:
    """Return the total weight of the replicas on each node."""
    loads = defaultdict[int, float](float)
    for shard, nodes in placement.items():
        for node in nodes:
            loads[node] += weights[shard]
    return loads


def balance(
    placement: Mapping[int, Sequence[int]],
    topology: Topology,
    sizes: Mapping[int, int],
    *,
    movable: Set[int],
    full_nodes: Set[int],
) -> dict[int, tuple[int, ...]]:
    """Return the new nodes of the shards of which one replica should move.

    Only `movable` shards are considered, and `full_nodes`, which lack disk space, receive none.
    """
    balancer = _ByteBalancer(placement, topology, sizes, movable)
    donors = [node.id for node in topology.nodes.values() if node.can_accept]
    receivers = [each for each in donors if each not in full_nodes]
    while donors and len(balancer.changes) < MOVES_MAX:
        donor = max(donors, key=balancer.usage.__getitem__)
        receivers.sort(key=balancer.usage.__getitem__)
        if not balancer.relieve(donor, receivers):
            donors.remove(donor)
    return balancer.changes


class _ByteBalancer:
    """The working state of `balance`. `usage` is each node's load divided by its fair share."""

    def __init__(
        self,
        placement: Mapping[int, Sequence[int]],
        topology: Topology,
        sizes: Mapping[int, int],
        movable: Set[int],
    ) -> None:
        self._placement, self._topology = placement, topology
        self._weights, self._shares = compute_weights(sizes), topology.shares(len(placement))
        loads = sum_weights(placement, self._weights)
        self.usage = {node: loads[node] / share for node, share in self._shares.items()}
        self.changes: dict[int, tuple[int, ...]] = {}
        self._shards_by_node = defaultdict[int, list[int]](list)
        for shard in sorted(movable):
            for node in placement[shard]:
                self._shards_by_node[node].append(shard)

    def relieve(self, donor: int, receivers: Sequence[int]) -> bool:
        """Move a replica to the first suitable receiver, and return whether there was one."""
        usage = self.usage
        for receiver in receivers:
            is_tolerable = usage[donor] <= 1 + TOLERANCE and usage[receiver] >= 1 - TOLERANCE
            if is_tolerable or usage[receiver] >= usage[donor] - GAIN_MIN:
                break
            if self._move_best(donor, receiver):
                return True
        return False

    def _move_best(self, donor: int, receiver: int) -> bool:
        options = []
        for shard in self._shards_by_node[donor]:
            relieved = self.usage[donor] - self._weights[shard] / self._shares[donor]
            filled = self.usage[receiver] + self._weights[shard] / self._shares[receiver]
            if filled < self.usage[donor] - GAIN_MIN and shard not in self.changes:
                options.append((max(relieved, filled), shard, relieved, filled))
        for _, shard, relieved, filled in sorted(options):
            others = [each for each in self._placement[shard] if each != donor]
            if self._topology.is_separated(receiver, others):
                self.changes[shard] = (*others, receiver)
                self.usage[donor], self.usage[receiver] = relieved, filled
                return True
        return False
