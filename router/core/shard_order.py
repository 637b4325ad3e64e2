"""The order in which a listing reads the shards, so that a split hides and repeats nothing.

A shard lists its names by slot, and a split gives the upper slots to a child. A shard and its
descendants, in the order of their slots, therefore always list the same sequence of names.
"""

from __future__ import annotations

from collections.abc import Iterable

from mailraft.v1 import cluster_pb2


def order_shards(shards: Iterable[cluster_pb2.Shard]) -> dict[int, int]:
    """Return the shards in listing order, each with its first ancestor or else with itself."""
    positions: dict[int, tuple[int, int]] = {}
    for shard in sorted(shards, key=lambda each: each.id):  # A child has the higher number.
        parent = positions.get(shard.origin.parent_shard) if shard.HasField("origin") else None
        positions[shard.id] = (parent[0], shard.origin.split_slot) if parent else (shard.id, 0)
    return {shard: positions[shard][0] for shard in sorted(positions, key=positions.__getitem__)}
