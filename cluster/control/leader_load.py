"""Relieves a node whose shards receive too many of the cluster's writes.

The node exchanges the leadership of a busy shard for that of a quiet one. The numbers of leaders
stay the same, so the balancing by count never reverses an exchange.
"""

from __future__ import annotations

from collections.abc import Mapping, Set

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.node.common.interfaces import GroupId, get_node_number
from mailraft.router.core.ring import WEIGHT_SHARE_MILLI

# A node is busy if its leaders exceed both this multiple of the mean and this rate.
BUSY_RATIO, BUSY_WRITES_PER_S = 1.25, 50.0
GAIN_MIN = 0.1  # A smaller improvement could be noise in the rates.


def list_busy_nodes(observed: ClusterObservation) -> list[int]:
    loads = _compute_loads(observed) if observed.write_rates else {}
    limit = max(BUSY_WRITES_PER_S, BUSY_RATIO * sum(loads.values()) / max(1, len(loads)))
    return [node for node, load in loads.items() if load > limit]


def choose_exchange(
    observed: ClusterObservation, candidates: Mapping[GroupId, tuple[int, ...]], eligible: Set[int]
) -> dict[GroupId, tuple[int, ...]]:
    """Return the new leaders of two shards, or nothing if no exchange is worthwhile.

    `candidates` has the nodes that could lead each shard, starting with its leader.
    """
    busy = observed.trends.busy_nodes & eligible
    if not busy:
        return {}
    loads, weights, rates = _compute_loads(observed), _get_weights(observed), observed.write_rates
    transferable: dict[tuple[int, int], list[GroupId]] = {}  # The quietest shard comes first.
    for shard in sorted(candidates, key=lambda each: rates.get(each, 0.0)):
        leader, *followers = candidates[shard]
        for node in followers:
            transferable.setdefault((leader, node), []).append(shard)
    best_gain, best = GAIN_MIN, dict[GroupId, tuple[int, ...]]()
    for (donor, receiver), shards in transferable.items():
        if donor not in busy or receiver not in eligible or (receiver, donor) not in transferable:
            continue
        quiet = transferable[receiver, donor][0]
        for shard in shards:
            moved = rates.get(shard, 0.0) - rates.get(quiet, 0.0)
            peak = max(
                loads[donor] - moved / weights[donor], loads[receiver] + moved / weights[receiver]
            )
            if (gain := 1 - peak / loads[donor]) > best_gain:
                best_gain, best = gain, {shard: (receiver,), quiet: (donor,)}
    return best


def _get_weights(observed: ClusterObservation) -> dict[int, float]:
    nodes = map(PlacementNode.from_proto, observed.map.nodes)
    return {
        n.id: n.weight_milli / WEIGHT_SHARE_MILLI for n in nodes if n.can_accept and not n.witness
    }


def _compute_loads(observed: ClusterObservation) -> dict[int, float]:
    """Return the write rate of the shards that each node leads, divided by the node's weight."""
    weights = _get_weights(observed)
    loads = dict.fromkeys(weights, 0.0)
    for shard, rate in observed.write_rates.items():
        leader = observed.find_leader(shard)
        if leader is not None and (node := get_node_number(leader.replica_id)) in loads:
            loads[node] += rate / weights[node]
    return loads
