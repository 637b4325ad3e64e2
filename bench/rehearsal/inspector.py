"""Checks whether the replicas of a cluster match its cluster map."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

import grpc

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.operator import AdminClient
from mailraft.internal.v1 import control_pb2, control_pb2_grpc
from mailraft.node.common.interfaces import META_GROUP
from mailraft.node.engine.store import NodeStore
from mailraft.v1 import cluster_pb2, job_pb2
from mailraft.wire.credentials import open_channel

REPORT_TIMEOUT_S = 2.0
REPORT_DEADLINE_S = 20.0
POLL_S = 0.2


@dataclass(frozen=True, slots=True)
class Inspection:
    """The problems that one inspection of a cluster found, and each node's report."""

    under_replicated: list[str] = field(default_factory=list)
    left_over: list[str] = field(default_factory=list)
    other: list[str] = field(default_factory=list)  # open jobs and unreachable nodes
    reports: Mapping[int, control_pb2.ReportResponse] = field(default_factory=dict)

    def problems(self) -> list[str]:
        """Return all problems, or an empty list if the cluster is healthy."""
        return [*self.under_replicated, *self.left_over, *self.other]


def active_nodes(cluster_map: cluster_pb2.ClusterMap) -> list[cluster_pb2.Node]:
    """Return the nodes that have not been removed."""
    return [each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED]


def groups(cluster_map: cluster_pb2.ClusterMap) -> list[cluster_pb2.Shard]:
    """Return the meta group followed by the shards."""
    return [cluster_map.meta, *cluster_map.shards]


class ClusterInspector:
    """Inspects a running cluster and the data directories of stopped nodes."""

    def __init__(self, cluster: LocalCluster, operator: AdminClient) -> None:
        self._cluster, self._operator = cluster, operator

    async def inspect(self) -> Inspection:
        """Inspect the cluster. Raise MailraftError if the meta group does not respond in time."""
        status = await self._operator.status()
        under = [
            f"s{each.shard.id} is {'under-replicated' if each.available else 'not available'}"
            for each in status.shards
            if each.under_replicated or not each.available
        ]
        other = [
            f"job {each.id} is open: {each.activity}"
            for each in await self._operator.jobs(open_only=True)
        ]
        cluster_map = await self._operator.newest_map()
        reports = await self._reports(cluster_map)
        wanted = {replica.replica_id for group in groups(cluster_map) for replica in group.replicas}
        left = [
            f"n{node} has unassigned replica {replica.replica_id:#x} of s{replica.group}"
            for node, report in reports.items()
            for replica in report.replicas
            if replica.replica_id not in wanted
        ]
        silent = {each.id for each in active_nodes(cluster_map)} - reports.keys()
        other += [f"n{node} does not respond" for node in sorted(silent)]
        return Inspection(under, left, other, reports)

    async def wait_reachable(self, node: int) -> None:
        """Wait until the controller reports a node as reachable."""
        async with asyncio.timeout(REPORT_DEADLINE_S):
            while True:
                response = (await self._operator.status()).nodes
                if any(each.node.id == node and each.reachable for each in response):
                    return
                await asyncio.sleep(POLL_S)

    async def meta_leader(self) -> int:
        """Return the node that leads the meta group and runs the controller."""
        reports = (await self.inspect()).reports
        [number] = [
            node
            for node, report in reports.items()
            if any(each.group == META_GROUP and each.leading for each in report.replicas)
        ]
        return number

    async def finished_moves(self) -> dict[str, job_pb2.MoveSpec]:
        """Return the successful replica moves by job ID."""
        return {
            each.id: each.spec.move
            for each in await self._operator.jobs()
            if each.spec.HasField("move") and each.state == job_pb2.JOB_STATE_SUCCEEDED
        }

    def on_disk(self, node: int) -> list[str]:
        """Return the replicas in the data directory of a stopped node."""
        cluster_id = self._cluster.map.cluster_id
        store = NodeStore.open(self._cluster.data_folder(node), cluster_id=cluster_id, node=node)
        try:
            return [f"s{group}" for group, _ in store.groups()]
        finally:
            store.close()

    async def _reports(
        self, cluster_map: cluster_pb2.ClusterMap
    ) -> dict[int, control_pb2.ReportResponse]:
        nodes = active_nodes(cluster_map)
        response = await asyncio.gather(
            *(self._report(cluster_map.cluster_id, each) for each in nodes)
        )
        return {
            node.id: report
            for node, report in zip(nodes, response, strict=True)
            if report is not None
        }

    async def _report(
        self, cluster_id: str, node: cluster_pb2.Node
    ) -> control_pb2.ReportResponse | None:
        # Only nodes may call Report, so each node is called with its own certificate.
        channel = open_channel(node.address, self._cluster.credentials(f"node-{node.id}"))
        try:
            request = control_pb2.ReportRequest(cluster_id=cluster_id)
            response: control_pb2.ReportResponse = await control_pb2_grpc.ControlServiceStub(
                channel
            ).Report(request, timeout=REPORT_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return None
        finally:
            await channel.close(None)
        return response
