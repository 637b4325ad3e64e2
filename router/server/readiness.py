"""Checks whether any node responds to a router, even while the router has no calls."""

from __future__ import annotations

import asyncio
import logging
import random

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.core.methods import METHODS
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors

log = logging.getLogger(__name__)

INTERVAL_S = 2.0
RETRY_S = 0.2
TIMEOUT_S = 2.0
_GET_MAP = METHODS["/mailraft.v1.ClusterService/GetClusterMap"]


class NodeContact:
    """The result of the router's latest attempt to reach a node of its cluster."""

    def __init__(self, nodes: AsyncClusterView) -> None:
        self._nodes = nodes
        self.is_established = False
        self._has_reported_other_cluster = False

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "node contact",
            self.probe,
            interval_s=lambda: INTERVAL_S if self.is_established else RETRY_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
        )

    async def probe(self) -> None:
        """Ask one node, and all nodes if that one fails."""
        addresses = [each.address for each in self._nodes.table.topology.cluster_endpoints]
        if not (self.is_established and await self._ask(random.choice(addresses))):
            results = await asyncio.gather(*map(self._ask, addresses))
            self.is_established = any(results)
        if not self.is_established:
            # All known nodes may have been replaced, which only the seeds can reveal. A load
            # balancer sends this server no calls that would start a refresh.
            self._nodes.observe_epoch(self._nodes.table.epoch + 1)

    async def _ask(self, address: str) -> bool:
        table = self._nodes.table
        request = cluster_pb2.GetClusterMapRequest(known_epoch=table.epoch)
        try:
            node = self._nodes.pool.get_connection(address)
            response = await node.unary(_GET_MAP, request, TIMEOUT_S, ())
        except errors.MailraftError:
            return False
        assert isinstance(response, cluster_pb2.GetClusterMapResponse)
        if response.map.cluster_id != table.topology.cluster_id:
            self._report_other_cluster(address)
            return False
        # With an outdated feature level, a ready server would refuse calls that the cluster serves.
        if response.map.epoch > table.epoch:
            try:
                await self._nodes.install(response.map)
            except ValueError:
                return False
        self.is_established = True  # Readiness need not wait for another node that hangs.
        return True

    def _report_other_cluster(self, address: str) -> None:
        has_map = bool(self._nodes.table.epoch)
        if has_map and not self._has_reported_other_cluster:
            self._has_reported_other_cluster = True
            log.warning(
                "a node belongs to another cluster; if the cluster was created again, restart "
                "this process",
                extra={"address": address},
            )
