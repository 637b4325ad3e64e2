"""Which level a client sends for a LEASE read, and to which node."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.unit.router.fakes import FakeCluster, fake_cluster

from mailraft.client import AsyncClient, Client, Consistency
from mailraft.v1 import cluster_pb2
from mailraft.wire.feature_levels import LEASE_READS


def record_reads(cluster: FakeCluster, feature_level: int) -> list[tuple[int, int]]:
    """Put a cluster at a feature level, and return a list of the node and level of each read."""
    reads: list[tuple[int, int]] = []
    cluster_map = cluster.map()
    cluster_map.feature_level = feature_level

    async def get_map(_: Any) -> Any:
        return cluster_pb2.GetClusterMapResponse(map=cluster_map)

    async def get_capabilities(_: Any) -> Any:
        return cluster_pb2.GetCapabilitiesResponse(feature_level=feature_level)

    for node in cluster.nodes.values():

        async def record(request: Any, number: int = node.number) -> None:
            reads.append((number, request.read_options.consistency))

        node.hooks.update(
            GetClusterMap=get_map, GetCapabilities=get_capabilities, GetMessage=record
        )
    return reads


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize(
    ("feature_level", "lease_reads", "sent"),
    [
        (LEASE_READS, True, Consistency.LEASE),
        (LEASE_READS - 1, True, Consistency.LINEARIZABLE),
        (LEASE_READS, False, Consistency.LINEARIZABLE),
    ],
)
async def test_lease_is_sent_only_if_every_node_knows_it(
    direct: bool, feature_level: int, lease_reads: bool, sent: Consistency
) -> None:
    """Both clients send LINEARIZABLE instead of LEASE before an upgrade is finalized, or if they
    are configured to. This holds from their first call, and a direct client asks the leader.
    """
    async with fake_cluster() as cluster:
        reads = record_reads(cluster, feature_level)
        leader = cluster.leaders[cluster.find_shard("alice")]
        target = cluster.nodes[leader].address
        options: Any = {"insecure": True, "direct": direct, "lease_reads": lease_reads}
        async with AsyncClient(target, **options) as mail:
            for _ in range(5):
                await mail.get_message("alice", "M1", consistency=Consistency.LEASE)
        with Client(target, **options) as blocking:
            await asyncio.to_thread(
                blocking.get_message, "alice", "M1", consistency=Consistency.LEASE
            )
        assert reads == [(leader, sent)] * 6
