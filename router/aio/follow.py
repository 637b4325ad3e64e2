"""A subscription to cluster map updates, which informs a router of changes before calls fail."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.core.methods import METHODS
from mailraft.router.core.table import CLUSTER
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, heartbeats

RETRY_S = 0.5

_WATCH = METHODS["/mailraft.v1.ClusterService/WatchClusterMap"]


async def follow_cluster_map(nodes: AsyncClusterView) -> None:
    """Watch the cluster map at one node and install its updates, until that stream ends."""
    # The next call tries another node. Meanwhile, requests use the current map.
    with suppress(errors.MailraftError, TimeoutError, ValueError):
        await _watch_random_node(nodes)


async def _watch_random_node(nodes: AsyncClusterView) -> None:
    endpoints = nodes.table.topology.cluster_endpoints
    avoided = nodes.balancer.find_avoided_node(CLUSTER)
    address = random.choice([each.address for each in endpoints if each.address != avoided])
    node = nodes.pool.get_connection(address, streams=True)
    request = cluster_pb2.WatchClusterMapRequest(known_epoch=nodes.table.epoch)
    updates = node.stream(_WATCH, request, None, ())
    try:
        while True:
            limit_s = heartbeats.get_silence_limit_s(nodes.table.topology.feature_level)
            async with asyncio.timeout(limit_s):
                update = await anext(updates, None)
            if update is None:
                return
            assert isinstance(update, cluster_pb2.WatchClusterMapResponse)
            await nodes.install(_extract_map(nodes, update))
    finally:
        nodes.balancer.record_failed_watch(CLUSTER, address)
        await updates.aclose()


def _extract_map(
    nodes: AsyncClusterView, update: cluster_pb2.WatchClusterMapResponse
) -> cluster_pb2.ClusterMap:
    """Return the cluster map of an update, or a partial map with only the update's leader hints."""
    if update.HasField("map"):
        return update.map
    return cluster_pb2.ClusterMap(
        cluster_id=nodes.table.topology.cluster_id,
        shards=[cluster_pb2.Shard(id=each.shard, leader=each) for each in update.leaders],
    )
