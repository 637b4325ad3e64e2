"""Finds a node of a running cluster, reads the cluster's state, and registers new nodes."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.errors import MapFileError
from mailraft.cluster.ops.operator import AdminClient
from mailraft.cluster.ops.status import ClusterStatus
from mailraft.cluster.setup.membership import list_members
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Credentials

CONNECT_TIMEOUT_S = 2.0
PARALLEL_CONNECTIONS = 16


def find_listening_node(cluster_map: cluster_pb2.ClusterMap) -> str | None:
    """Return the address of the first node that accepts connections, if there is one."""
    return find_listening_address([each.address for each in list_members(cluster_map)])


def find_listening_address(addresses: list[str]) -> str | None:
    """Return the first address at which a server accepts connections, if there is one."""
    if _accepts_connections(addresses[0]):
        return addresses[0]
    with ThreadPoolExecutor(PARALLEL_CONNECTIONS) as pool:
        results = zip(addresses[1:], pool.map(_accepts_connections, addresses[1:]), strict=True)
        return next((address for address, is_listening in results if is_listening), None)


def _accepts_connections(address: str) -> bool:
    try:
        socket.create_connection(split_address(address), CONNECT_TIMEOUT_S).close()
    except OSError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class RunningCluster:
    """A cluster that is reached through one of its nodes. Methods raise MailraftError."""

    address: str
    credentials: Credentials
    cluster_id: str

    def fetch_state(self) -> tuple[cluster_pb2.ClusterMap, ClusterStatus]:
        async def fetch() -> tuple[cluster_pb2.ClusterMap, ClusterStatus]:
            async with AdminClient(self.address, self.credentials) as admin:
                return await self._fetch_map(admin), ClusterStatus(await admin.status())

        return asyncio.run(fetch())

    def add_nodes(self, nodes: Sequence[cluster_pb2.Node]) -> cluster_pb2.ClusterMap:
        """Register nodes, and return the map that contains them. The call is idempotent."""

        async def add() -> cluster_pb2.ClusterMap:
            async with AdminClient(self.address, self.credentials) as admin:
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
