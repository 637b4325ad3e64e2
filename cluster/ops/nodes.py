"""Calls all nodes of a cluster concurrently, and collects their responses and errors."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import grpc

from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire import errors
from mailraft.wire.credentials import Options
from mailraft.wire.relay import NodeChannels, NodeCredentials

QUERY_TIMEOUT_S = 5.0
MAP_TIMEOUT_S = 2.0
ROUTER = 0  # The pseudo node number of the router; real nodes are numbered from 1.


@dataclass(frozen=True, slots=True)
class NodeResponses[Response]:
    """The responses and errors of a call to several nodes, by node number and in request order."""

    responses: dict[int, Response] = field(default_factory=dict)
    errors: dict[int, errors.MailraftError] = field(default_factory=dict)

    def check(self) -> None:
        """Raise the error of any node that rejected the call.

        Unreachable nodes are ignored, because they may be down.
        """
        for error in self.errors.values():
            if not isinstance(error, errors.UnavailableError | errors.TimedOutError):
                raise error


class NodePool:
    """A pool of channels to the nodes of a cluster map. Use it as an async context manager."""

    def __init__(
        self,
        cluster_map: cluster_pb2.ClusterMap,
        credentials: NodeCredentials,
        options: Options = (),
        *,
        router: str = "",
    ) -> None:
        """Create the pool. If `router` is an address, it can be called as node number ROUTER."""
        self.map = cluster_map
        members = [
            each for each in cluster_map.nodes if each.state != cluster_pb2.NODE_STATE_REMOVED
        ]
        self.names = {node.id: node.name for node in members}  # Removed nodes are excluded.
        self._addresses = {ROUTER: router} | {node.id: node.address for node in cluster_map.nodes}
        self._channels = NodeChannels(cluster_map.cluster_id, credentials, options)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await self._channels.close()

    def channel(self, node: int) -> grpc.aio.Channel:
        return self._channels.get(node, self._addresses[node])

    async def call_all[Response](
        self,
        call: Callable[[int], Awaitable[Response]],
        nodes: Iterable[int] | None = None,
    ) -> NodeResponses[Response]:
        """Run `call(node)` concurrently for the given nodes, by default all that were not
        removed.
        """
        results: NodeResponses[Response] = NodeResponses()

        async def call_one(node: int) -> Any:
            try:
                return await call(node)
            except grpc.aio.AioRpcError as error:
                return errors.from_rpc_error(error)

        targets = list(self.names if nodes is None else nodes)
        for node, response in zip(
            targets, await asyncio.gather(*map(call_one, targets)), strict=True
        ):
            if isinstance(response, errors.MailraftError):
                results.errors[node] = response
            else:
                results.responses[node] = response
        return results

    async def fetch_map(
        self, node: int, timeout_s: float = MAP_TIMEOUT_S
    ) -> cluster_pb2.ClusterMap:
        """Fetch a node's view of the cluster map, including the known leaders.

        Raises AioRpcError.
        """
        stub = cluster_pb2_grpc.ClusterServiceStub(self.channel(node))
        response = await stub.GetClusterMap(cluster_pb2.GetClusterMapRequest(), timeout=timeout_s)
        cluster_map: cluster_pb2.ClusterMap = response.map
        return cluster_map

    async def fetch_maps(
        self, nodes: Iterable[int] | None = None
    ) -> Mapping[int, cluster_pb2.ClusterMap]:
        """Fetch the cluster map from each node, omitting the nodes that do not respond."""
        return (await self.call_all(self.fetch_map, nodes)).responses


def find_leaders(maps: Mapping[int, cluster_pb2.ClusterMap]) -> dict[int, cluster_pb2.LeaderHint]:
    """Return, for each shard, the leader with the highest term in any of the maps.

    A shard is omitted if that leader's own map is missing, because it did not respond.
    """
    newest: dict[int, cluster_pb2.LeaderHint] = {}
    for cluster_map in maps.values():
        for shard in cluster_map.shards:
            current, hint = newest.get(shard.id), shard.leader
            if hint.node_id and (current is None or hint.term > current.term):
                newest[shard.id] = hint
    return {shard: hint for shard, hint in newest.items() if hint.node_id in maps}
