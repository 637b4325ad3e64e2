"""Finds the shards of accounts, and the ancestors of shards, in a cluster map."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.node.consensus.forcing import count_forced_recoveries
from mailraft.v1 import cluster_pb2
from mailraft.wire.slots import compute_slot


def count_recoveries_of(cluster_map: cluster_pb2.ClusterMap, account_id: str) -> int:
    """Return the number of forced recoveries of the shard that stores an account."""
    group = find_shard(cluster_map, account_id)
    [shard] = [each for each in cluster_map.shards if each.id == group]
    return count_forced_recoveries(shard.configuration_version)


def find_shard(cluster_map: cluster_pb2.ClusterMap, account_id: str) -> int:
    """Return the shard that stores an account."""
    slot = compute_slot(account_id)
    parts = cluster_map.slots
    return next(each.shard for each in parts if each.first_slot <= slot <= each.last_slot)


def collect_origins(cluster_map: cluster_pb2.ClusterMap) -> dict[int, cluster_pb2.ShardOrigin]:
    """Return the origin of each shard that a split has created, oldest first."""
    children = [each for each in cluster_map.shards if each.HasField("origin")]
    return {each.id: each.origin for each in sorted(children, key=lambda each: each.id)}


def iter_ancestors(cluster_map: cluster_pb2.ClusterMap, group: int) -> Iterator[tuple[int, int]]:
    """Yield the ancestors of a shard, parent first, each with the last log index that it shares."""
    origins = collect_origins(cluster_map)
    while (origin := origins.pop(group, None)) is not None:
        group = origin.parent_shard
        yield group, origin.split_index


def collect_possible_slots(cluster_map: cluster_pb2.ClusterMap, group: int) -> set[int]:
    """Return the slots that a shard can have owned at any time, or all if the map lacks it.

    Only a split moves slots, so these belong to the shards that have the same first ancestor.
    """
    roots = {}
    for shard in cluster_map.shards:
        ancestors = [each for each, _ in iter_ancestors(cluster_map, shard.id)]
        roots[shard.id] = ancestors[-1] if ancestors else shard.id
    slots: set[int] = set()
    for each in cluster_map.slots:
        if group not in roots or roots[each.shard] == roots[group]:
            slots.update(range(each.first_slot, each.last_slot + 1))
    return slots


def list_members(cluster_map: cluster_pb2.ClusterMap) -> list[int]:
    """Return the numbers of a cluster's nodes. The map also lists those that were removed."""
    return [each.id for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]
