"""Relays the calls that name one node, such as those of checks and backups (mailraft.wire.relay).

The router's interceptor authorizes a relayed call like the method itself. The node then authorizes
and audits it again, for the original caller. A call is sent once, because only the caller knows
whether it may be repeated.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, NoReturn

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.server.handlers import Context
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, method_policies, relay
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.server import access

# A response of a backup can be as large as a message between two nodes.
RESPONSE_MAX_BYTES = 16 * 1024 * 1024
# Each node responds to these public methods with its own view.
_PUBLIC_PATHS = (
    "/mailraft.v1.ClusterService/GetClusterMap",
    "/mailraft.v1.ClusterService/GetShard",
    "/mailraft.v1.ClusterService/ListShards",
)
_NODE_DIGITS_MAX = 10


def _select_methods() -> dict[str, MethodDescriptor]:
    """Return the relayed methods by path. Those that only nodes may call are never among them."""
    public = method_policies.load_methods(method_policies.PUBLIC_PACKAGE)
    methods = {path: public[path].descriptor for path in _PUBLIC_PATHS}
    for path, method in method_policies.load_methods(method_policies.INTERNAL_PACKAGE).items():
        if access.Role.OPERATOR in access.TABLE[path] and not method.descriptor.client_streaming:
            methods[path] = method.descriptor
    return methods


RELAYED_METHODS = _select_methods()


class NodeRelay:
    """Passes calls to the nodes of the map, on connections that no mail call shares."""

    def __init__(self, nodes: AsyncClusterView, credentials: AnyCredentials) -> None:
        self._nodes = nodes
        options = (("grpc.max_receive_message_length", RESPONSE_MAX_BYTES),)
        self._channels = ChannelCache(credentials, options)

    async def close(self) -> None:
        await self._channels.close()

    def make_handlers(self) -> list[Any]:
        """Return the generic gRPC handlers of all relayed methods."""
        by_service: dict[str, dict[str, Any]] = {}
        for path, method in RELAYED_METHODS.items():
            service = relay.SERVICE_PREFIX + method.containing_service.full_name
            by_service.setdefault(service, {})[method.name] = self._make_handler(path, method)
        return [grpc.method_handlers_generic_handler(*each) for each in by_service.items()]

    def _make_handler(self, path: str, method: MethodDescriptor) -> Any:
        async def start(request: Message, context: Context) -> Any:
            channel: Any = await self._find_channel(_parse_node(context))
            make_stub = channel.unary_stream if method.server_streaming else channel.unary_unary
            return make_stub(path)(
                request.SerializeToString(),
                timeout=context.time_remaining(),
                metadata=access.build_forwarding_metadata(path),
            )

        async def relay_response(request: Message, context: Context) -> Any:
            call = await start(request, context)
            try:
                return await call
            except grpc.aio.AioRpcError as error:
                await _relay_error(error, context)

        async def relay_stream(request: Message, context: Context) -> AsyncIterator[bytes]:
            call = await start(request, context)
            try:
                while isinstance(response := await call.read(), bytes):
                    yield response
            except grpc.aio.AioRpcError as error:
                await _relay_error(error, context)
            finally:
                call.cancel()

        # The interceptor needs the parsed request. The responses stay serialized.
        parse = message_factory.GetMessageClass(method.input_type).FromString
        if method.server_streaming:
            return grpc.unary_stream_rpc_method_handler(relay_stream, parse)
        return grpc.unary_unary_rpc_method_handler(relay_response, parse)

    async def _find_channel(self, node: int) -> grpc.aio.Channel:
        if node not in self._nodes.table.topology.nodes:
            await self._nodes.refresh()  # The caller may have a newer map, from another router.
        known = self._nodes.table.topology.nodes
        if node not in known:
            # After UNAVAILABLE, a forced recovery would abandon a node that may be running.
            raise errors.FailedPreconditionError(f"the router's cluster map has no node {node}")
        addresses = {
            each.id: each.address
            for each in known.values()
            if each.state != cluster_pb2.NODE_STATE_REMOVED
        }
        if node not in addresses:
            raise errors.UnavailableError(f"node {node} has left the cluster")
        await self._channels.retain(addresses.values())
        # The router may have moved on to a cluster that was created again.
        self._channels.cluster_id = self._nodes.table.topology.cluster_id
        return self._channels.connect(addresses[node], node)


def _parse_node(context: Context) -> int:
    metadata = context.invocation_metadata() or ()
    text = ",".join(value for key, value in metadata if key == relay.NODE_KEY)
    if not text.isdecimal() or len(text) > _NODE_DIGITS_MAX:
        raise errors.BadFieldError(fields={relay.NODE_KEY: "must be the number of one node"})
    return int(text)


async def _relay_error(
    error: grpc.aio.AioRpcError, context: grpc.aio.ServicerContext[Any, Any]
) -> NoReturn:
    """End the call with the status that the caller would have received from the node."""
    trailers: Any = error.trailing_metadata() or ()
    details = tuple(each for each in trailers if each[0] == errors.STATUS_DETAILS_KEY)
    await context.abort(error.code(), error.details() or "", details)
