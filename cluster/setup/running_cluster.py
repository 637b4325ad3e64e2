"""Finds a node of a running cluster, reads the cluster's state, and registers new nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.errors import MapFileError
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.server_choice import find_listening_address
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.setup.membership import list_members
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Credentials


def find_listening_node(cluster_map: cluster_pb2.ClusterMap) -> str | None:
    """Return the address of a node that accepts connections, if there is one."""
    return find_listening_address([each.address for each in list_members(cluster_map)])


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """A cluster that is reached through one of its nodes. Methods raise MailraftError."""

    address: str
    credentials: Credentials
    cluster_id: str
    fallbacks: Sequence[str] = ()

    def fetch_state(self) -> tuple[cluster_pb2.ClusterMap, ClusterStatus]:
        async def fetch() -> tuple[cluster_pb2.ClusterMap, ClusterStatus]:
            async with self._connect() as admin:
                return await self._fetch_map(admin), ClusterStatus(await admin.status())

        return asyncio.run(fetch())

    def add_nodes(self, nodes: Sequence[cluster_pb2.Node]) -> cluster_pb2.ClusterMap:
        """Register nodes, and return the map that contains them. The call is idempotent."""

        async def add() -> cluster_pb2.ClusterMap:
            async with self._connect() as admin:
                for node in nodes:
                    request = cluster_pb2.Node(
                        name=node.name,
                        address=node.address,
                        zone=node.zone,
                        host=node.host,
                        witness=node.witness,
                    )
                    await admin.add_node(request)
                return await self._fetch_map(admin)

        return asyncio.run(add())

    def _connect(self) -> AdminClient:
        return AdminClient(self.address, self.credentials, fallbacks=self.fallbacks)

    async def _fetch_map(self, admin: AdminClient) -> cluster_pb2.ClusterMap:
        cluster_map = await admin.newest_map()
        if cluster_map.cluster_id != self.cluster_id:
            raise MapFileError(
                f"the node at {self.address} belongs to the cluster {cluster_map.cluster_id}, not "
                f"to {self.cluster_id}"
            )
        mapfile.check(cluster_map)
        for group in (cluster_map.meta, *cluster_map.shards):
            group.ClearField("leader")
        return cluster_map
