"""Waits for the followers of the kit's shard.

A session read may go to any replica, so it could otherwise miss a bounce that the kit has just
reported, or find an account of the previous test.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.cluster.kit.waiting import wait_for
from mailraft.cluster.ops.nodes import MAP_TIMEOUT_S, NodePool
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc


async def wait_for_replicas(pool: NodePool, nodes: Sequence[int]) -> None:
    """Wait until each of the nodes has applied all that one of them has applied by now."""
    [shard] = pool.map.shards
    request = cluster_pb2.GetShardRequest(shard=shard.id)
    target = 0

    async def fetch_applied_index(node: int) -> int:
        stub = cluster_pb2_grpc.ClusterServiceStub(pool.channel(node))
        response = await stub.GetShard(request, timeout=MAP_TIMEOUT_S)
        return int(response.shard.commit_index)  # A node reports its own applied index here.

    async def explain_lag() -> str:
        nonlocal target
        results = await pool.call_all(fetch_applied_index, nodes)
        if results.errors:
            return f"node {min(results.errors)} does not respond"
        # A moving target would never be reached while a service keeps writing.
        target = target or max(results.responses.values(), default=0)
        behind = [node for node, index in results.responses.items() if index < target]
        return f"node {behind[0]} has not caught up" if behind else ""

    await wait_for(explain_lag)
