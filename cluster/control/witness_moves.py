"""Adapts planned moves to the rules for shards with a witness (topology/witnesses.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.cluster.control.topology.placement import ReplicaMove
from mailraft.cluster.control.topology.witnesses import explain_unsafe_move
from mailraft.cluster.control.topology.zones import PlacementNode
from mailraft.node.common.interfaces import META_GROUP
from mailraft.v1 import cluster_pb2

_VOTER = cluster_pb2.REPLICA_ROLE_VOTER


def plan_promotions(observed: ClusterObservation, full_nodes: set[int]) -> list[ReplicaMove]:
    """Return the moves that replace the witnesses on promoted nodes with full replicas."""
    return [
        ReplicaMove(shard.id, add=each.node_id, remove=each.node_id)
        for shard in observed.map.shards
        for each in shard.replicas
        if each.witness and each.role == _VOTER and each.node_id in full_nodes
    ]


def satisfies_witness_rules(observed: ClusterObservation, move: ReplicaMove) -> bool:
    """Return whether a move could finish now, in a shard that has or gets a witness.

    Unreachable full replicas do not count. A move that waited for one would block its replacement.
    """
    shard, target = observed.group(move.shard), observed.node(move.add) if move.add else None
    assert shard is not None
    adds_witness = target is not None and target.witness and move.shard != META_GROUP
    voters = [each for each in shard.replicas if each.role == _VOTER]
    if not adds_witness and not any(each.witness for each in voters):
        return True
    staying = [each for each in voters if each.node_id != move.remove]
    full = sum(not each.witness and not observed.is_unreachable(each.node_id) for each in staying)
    full += target is not None and not adds_witness and move.add != move.remove
    witnesses = sum(each.witness for each in staying) + adds_witness
    # A witness that leaves counts until it has left.
    return not explain_unsafe_move(full, max(1, witnesses), adds_witness=adds_witness)


def select_possible(
    observed: ClusterObservation, planned: Sequence[ReplicaMove], nodes: Sequence[PlacementNode]
) -> list[ReplicaMove]:
    """Return the moves that could finish now, and a first move for the shards that have none.

    Placement counts the witness on a promoted node as a full replica, so it may remove a lost
    replica without replacing it. That removal and the promotion would then wait for each other.
    """
    possible = [each for each in planned if satisfies_witness_rules(observed, each)]
    served = {each.shard for each in possible}
    for move in planned:
        is_removal = move.add is None and move.shard not in served
        if not is_removal or not move.remove or not observed.is_unreachable(move.remove):
            continue
        replacement = replace(move, add=_choose_full_node(observed, move, nodes))
        if satisfies_witness_rules(observed, replacement):
            possible.append(replacement)
    return possible


def _choose_full_node(
    observed: ClusterObservation, move: ReplicaMove, nodes: Sequence[PlacementNode]
) -> int | None:
    """Return the full node with the fewest replicas among those on a host that a shard lacks."""
    shard = observed.group(move.shard)
    assert shard is not None
    holders = {each.node_id for each in shard.replicas} - {move.remove}
    hosts = {node.host_key for node in nodes if node.id in holders}
    candidates = [
        node.id
        for node in nodes
        if node.can_accept and not node.witness and node.host_key not in hosts
    ]
    loads = Counter(each.node_id for group in observed.groups for each in group.replicas)
    return min(candidates, key=loads.__getitem__, default=None)
