"""The layout of the clusters in the witness tests, and checks of where their replicas are."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.checks import IntegrityChecker
from mailraft.cluster.ops.nodes import NodePool
from mailraft.cluster.ops.operator import AdminClient
from mailraft.internal.v1 import recovery_service_pb2, recovery_service_pb2_grpc
from mailraft.v1 import admin_pb2, cluster_pb2

OPTIONS = LocalOptions(nodes=2, witnesses=1, shards=4)
FULL_NODES, WITNESS = (1, 2), 3
DEADLINE_S = 90.0
POLL_INTERVAL_S = 0.2
LAG_ENTRIES_MAX = 20
_HEALTHY = (cluster_pb2.REPLICA_STATE_LEADING, cluster_pb2.REPLICA_STATE_FOLLOWING)


def connect_operator(cluster: LocalCluster) -> AdminClient:
    """Return an operator client whose deadline outlasts the failovers of a test."""
    return AdminClient(cluster.router_address, cluster.credentials(), deadline_s=DEADLINE_S)


async def wait_until_replicated(cluster: LocalCluster) -> None:
    """Wait until every replica is current, so that the cluster tolerates the next failure."""
    await cluster.wait_ready(DEADLINE_S)
    async with connect_operator(cluster) as operator:
        for _ in range(int(DEADLINE_S / POLL_INTERVAL_S)):
            status = await operator.status()
            if _is_replicated(status) and not await _is_any_rejoining(cluster, operator):
                return
            await asyncio.sleep(POLL_INTERVAL_S)
    raise AssertionError(f"some replicas did not catch up: {status}")


def _is_replicated(status: admin_pb2.GetClusterStatusResponse) -> bool:
    return all(
        shard.available
        and replica.state in _HEALTHY
        and replica.durable_index >= max(1, shard.commit_index - LAG_ENTRIES_MAX)
        for shard in status.shards
        for replica in shard.replicas
    )


async def _is_any_rejoining(cluster: LocalCluster, operator: AdminClient) -> bool:
    """Ask the nodes themselves, because the status may still describe a node's previous disk."""
    cluster_map = await operator.newest_map()
    request = recovery_service_pb2.SurveyRequest(cluster_id=cluster_map.cluster_id)
    async with NodePool(cluster_map, cluster.credentials()) as pool:
        for node in {each.node_id for each in cluster_map.meta.replicas}:
            stub = recovery_service_pb2_grpc.RecoveryServiceStub(pool.channel(node))
            survey = await stub.Survey(request, timeout=DEADLINE_S, wait_for_ready=True)
            if any(each.amnesic for each in survey.replicas):
                return True
    return False


async def assert_layout(
    cluster: LocalCluster, full_nodes: Collection[int], witnesses: Collection[int]
) -> None:
    """Assert that every mail shard has exactly these voters, and that their states are equal."""
    async with connect_operator(cluster) as operator:
        cluster_map = await operator.newest_map()
    expected = sorted((node, node in witnesses) for node in (*full_nodes, *witnesses))
    for shard in cluster_map.shards:
        assert sorted((each.node_id, each.witness) for each in shard.replicas) == expected
        assert {each.role for each in shard.replicas} == {cluster_pb2.REPLICA_ROLE_VOTER}
    async with IntegrityChecker(cluster_map, cluster.credentials()) as checker:
        assert [str(each) for each in await checker.compare() if each.differing] == []
        audits = await checker.audit()
    assert len(audits) == len(full_nodes) * len(cluster_map.shards)
    assert [str(each) for each in audits if each.has_errors] == []
