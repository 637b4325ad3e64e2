"""Calls to one particular node that pass through a router, for callers that reach only the router.

A relayed call names its node in NODE_KEY, and its gRPC path has a prefix. A server that does not
relay thus responds with UNIMPLEMENTED. With the ordinary path, it would ignore the key and serve a
call that was meant for another node, such as a forced recovery.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import grpc

from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import AnyCredentials, Options

NODE_KEY = "x-mailraft-node"  # The value is the number of a node in the cluster map.
SERVICE_PREFIX = "relay."


def add_prefix(path: str) -> str:
    """Return the gRPC path at which a router relays a method."""
    return f"/{SERVICE_PREFIX}{path.removeprefix('/')}"


def remove_prefix(path: str) -> str:
    """Return the ordinary gRPC path of a method, whether or not `path` is that of the relay."""
    return "/" + path.removeprefix("/").removeprefix(SERVICE_PREFIX)


@dataclass(frozen=True, slots=True)
class RelayedCredentials:
    """Credentials for calls to nodes, which the caller presents to the router at an address."""

    router: str
    credentials: AnyCredentials


NodeCredentials = AnyCredentials | RelayedCredentials


class NodeChannels:
    """The channels to the nodes of a cluster, which lead through a router if the credentials do."""

    def __init__(
        self, cluster_id: str, credentials: NodeCredentials, options: Options = ()
    ) -> None:
        self._router = ""
        if isinstance(credentials, RelayedCredentials):
            self._router = credentials.router
            credentials = credentials.credentials
        self._channels = ChannelCache(credentials, options, cluster_id=cluster_id)

    def get(self, node: int, address: str) -> grpc.aio.Channel:
        """Return the channel for a stub that calls the node with this number and address."""
        if not self._router:
            return self._channels.connect(address, node)
        router = self._channels.connect(self._router)
        return cast("grpc.aio.Channel", _RelayedChannel(router, node))

    async def retain(self, addresses: Iterable[str]) -> None:
        """Close the channels to all nodes except those with the given addresses."""
        await self._channels.retain((self._router, *addresses))

    async def close(self) -> None:
        await self._channels.close()


class _RelayedChannel:
    """The part of grpc.aio.Channel that the stubs of the relayed services use."""

    def __init__(self, router: grpc.aio.Channel, node: int) -> None:
        self._router = router
        self._metadata = ((NODE_KEY, str(node)),)

    def unary_unary(self, path: str, **options: Any) -> Any:
        call: Any = self._router.unary_unary(add_prefix(path), **options)
        return partial(call, metadata=self._metadata)

    def unary_stream(self, path: str, **options: Any) -> Any:
        call: Any = self._router.unary_stream(add_prefix(path), **options)
        return partial(call, metadata=self._metadata)
