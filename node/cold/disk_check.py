"""Checks that every full replica of a shard has disk space for recalled bodies."""

from __future__ import annotations

import asyncio

import grpc

from mailraft.internal.v1 import control_pb2, control_pb2_grpc
from mailraft.node.common.interfaces import (
    ClusterView,
    Configuration,
    get_node_number,
    is_witness,
)
from mailraft.node.engine.backend import DiskUsage
from mailraft.node.engine.disk_space import DiskReserve
from mailraft.node.runtime.copy_space import count_promised_bytes
from mailraft.wire.channels import ChannelCache

REPORT_TIMEOUT_S = 10.0
# A node rejects new mail at its reserve, so a recall stops at this multiple of the reserve.
RESERVE_FACTOR = 2


class DiskCheck:
    """Queries the free disk space of nodes. `reserve` applies to those that report none."""

    def __init__(self, view: ClusterView, channels: ChannelCache, reserve: DiskReserve) -> None:
        self._view, self._channels, self._reserve = view, channels, reserve

    async def find_problem(self, members: Configuration, size_bytes: int) -> str:
        """Return why a full replica cannot store that many more bytes, or "" if all can."""
        replicas = (*members.voters, *members.learners)
        nodes = sorted({get_node_number(each) for each in replicas if not is_witness(each)})
        problems = await asyncio.gather(*(self._check_node(node, size_bytes) for node in nodes))
        return next((each for each in problems if each), "")

    async def _check_node(self, node: int, size_bytes: int) -> str:
        peer = next((each for each in self._view.peers() if each.node == node), None)
        if peer is None:
            return f"node {node} is not in the cluster map"
        stub = control_pb2_grpc.ControlServiceStub(self._channels.connect(peer.address, peer.node))
        request = control_pb2.ReportRequest(cluster_id=self._view.cluster_id)
        try:
            report = await stub.Report(request, timeout=REPORT_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            return f"node {peer.name} does not report its free disk space ({error.code().name})"
        usage = DiskUsage(report.disk_total_bytes, report.disk_free_bytes)
        reserve_bytes = self._reserve.bytes_for(usage.total_bytes)
        if report.HasField("disk_reserve_bytes"):
            reserve_bytes = report.disk_reserve_bytes
        promised_bytes = sum(count_promised_bytes(each.copy) for each in report.replicas)
        needed_bytes = size_bytes + promised_bytes + RESERVE_FACTOR * reserve_bytes
        if report.disk_full or usage.free_bytes < needed_bytes:
            return (
                f"node {peer.name} has only {usage.free_bytes >> 20} MiB of free disk space and "
                f"needs {needed_bytes >> 20} MiB"
            )
        return ""
