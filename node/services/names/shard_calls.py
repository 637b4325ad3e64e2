"""Sends the calls for name pointers and share pointers to a node that serves their shard."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

import grpc

from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1 import name_pointer_service_pb2 as pb
from mailraft.internal.v1.name_pointer_service_pb2_grpc import NamePointerServiceStub
from mailraft.internal.v1.share_pointer_service_pb2_grpc import SharePointerServiceStub
from mailraft.node.common.interfaces import GroupId, Peer, get_node_number
from mailraft.node.services.base import NodeBackend, find_replica
from mailraft.node.services.names.service import ATTEMPT_TIMEOUT_S, NamePointerService
from mailraft.wire import errors
from mailraft.wire.channels import ChannelCache
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.slots import compute_slot

RETRY_PAUSE_S: Final = 0.1
# This table has the stub of each method, and its purpose for error messages.
_METHODS: Final[Mapping[str, tuple[Callable[[Any], object], str]]] = {
    "WritePointers": (NamePointerServiceStub, "store name pointers"),
    "ScanNames": (NamePointerServiceStub, "store name pointers"),
    "ReadDomain": (NamePointerServiceStub, "read domains"),
    "DescribeNames": (NamePointerServiceStub, "describe names"),
    "WriteSharePointer": (SharePointerServiceStub, "store share pointers"),
}


class PointerClient:
    """Tries the voters of a shard in turn, and raises NoLeaderError at the deadline.

    It raises StaleRouteError at once, because no voter can serve a call that a split has outdated.
    """

    def __init__(self, node: NodeBackend, channels: ChannelCache) -> None:
        self._node, self._channels, self._local = node, channels, NamePointerService(node)
        self._last_nodes: dict[GroupId, int] = {}

    async def write(
        self, shard: GroupId, update: command_pb2.UpdateNamePointers, deadline_s: float
    ) -> None:
        """Commit an update in a shard."""
        request = pb.WritePointersRequest(
            cluster_id=self._node.cluster.cluster_id, shard=shard, update=update
        )
        await self.call("WritePointers", self._local.write, request, deadline_s)

    async def scan(
        self, shard: GroupId, end_slot: int, number: int, after: bytes, deadline_s: float
    ) -> pb.ScanNamesResponse:
        """Return the pointers for a page of the names of a shard in which a round has started."""
        request = pb.ScanNamesRequest(
            cluster_id=self._node.cluster.cluster_id,
            shard=shard,
            round=number,
            after=after,
            end_slot=end_slot,
        )
        return await self.call("ScanNames", self._local.scan, request, deadline_s)

    async def read_domain(self, domain: str, deadline_s: float) -> bytes:
        """Return the content of a domain's document, which is empty if there is none."""
        cluster = self._node.cluster
        shard = cluster.shard_of_slot(compute_slot(WEB_ACCOUNT))
        request = pb.ReadDomainRequest(cluster_id=cluster.cluster_id, shard=shard, domain=domain)
        response = await self.call("ReadDomain", self._local.read_domain, request, deadline_s)
        return response.content

    async def describe(
        self, shard: GroupId, names: Sequence[str], deadline_s: float
    ) -> Sequence[pb.NameStatus]:
        """Return the current status of each of some names in a shard."""
        cluster_id = self._node.cluster.cluster_id
        request = pb.DescribeNamesRequest(cluster_id=cluster_id, shard=shard, names=names)
        response = await self.call("DescribeNames", self._local.describe, request, deadline_s)
        return response.statuses

    async def call[T](
        self, method: str, local: Callable[[Any], Awaitable[T]], request: Any, deadline_s: float
    ) -> T:
        """Send a request to its shard. `local` serves it if this node is one of the voters."""
        _, action = _METHODS[method]
        cause = "no node has responded"
        try:
            async with asyncio.timeout(deadline_s - self._node.now_s()):
                while True:
                    for peer in self._list_voters(request.shard):
                        is_local = peer.node == self._node.cluster.node
                        try:
                            response: T = await (
                                local(request) if is_local else self._send(peer, method, request)
                            )
                        except errors.StaleRouteError:
                            raise
                        except errors.MailraftError as error:
                            cause = error.message
                        else:
                            self._last_nodes[request.shard] = peer.node
                            return response
                    await asyncio.sleep(RETRY_PAUSE_S)
        except TimeoutError:
            # The original error would make a router apply this shard's leader hint to another.
            raise errors.NoLeaderError(
                f"shard {request.shard} cannot {action} at present: {cause}"
            ) from None

    async def _send(self, peer: Peer, method: str, request: Any) -> Any:
        stub_class, _ = _METHODS[method]
        stub = stub_class(self._channels.connect(peer.address, peer.node))
        try:
            return await getattr(stub, method)(request, timeout=ATTEMPT_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None

    def _list_voters(self, shard: GroupId) -> list[Peer]:
        """Return the nodes of a shard's voters, beginning with the likely leader."""
        cluster, likely = self._node.cluster, self._last_nodes.get(shard, 0)
        replica = find_replica(self._node, shard)
        if replica is not None and replica.leadership.leader:
            likely = get_node_number(replica.leadership.leader)
        members = cluster.members(shard)
        nodes = {likely, *map(get_node_number, members.voters if members else ())}
        peers = (each for each in cluster.peers() if each.node in nodes)
        return sorted(peers, key=lambda each: each.node != likely)
