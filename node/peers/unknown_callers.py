"""Records the nodes of this cluster that call this node, although its map does not list them.

That is normal for a moment after a node was added. If it lasts, this node has an outdated map, and
such a caller may be its only way to the current one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ClusterView
from mailraft.node.peers.framing import HELLO_S_MAX
from mailraft.node.peers.identity import check_certificate_name, get_certificate_names
from mailraft.wire import callees, errors
from mailraft.wire.credentials import (
    CONNECTIONS_MAX,
    AnyCredentials,
    add_port,
    build_server_options,
)
from mailraft.wire.server import access
from mailraft.wire.server.revocation import RevocationList

CALLERS_MAX = 8
_EXCHANGE = "/mailraft.internal.v1.PeerService/Exchange"


class UnknownCallers:
    """`addresses` has the callers by node number. Releases before 0.7.0 send an empty address."""

    def __init__(self, view: ClusterView) -> None:
        self._view = view
        self.addresses: dict[int, str] = {}
        self.has_called = asyncio.Event()

    def record(self, hello: raft_pb2.Hello, names: Sequence[bytes] | None) -> None:
        """Record the sender of a rejected Hello, if it is a node that means to call this one."""
        is_for_this_node = (
            hello.cluster_id == self._view.cluster_id and hello.to_node == self._view.node
        )
        if not is_for_this_node or check_certificate_name(self._view, hello, names):
            return
        if len(self.addresses) < CALLERS_MAX or hello.from_node in self.addresses:
            self.addresses[hello.from_node] = hello.from_address
            self.has_called.set()


@asynccontextmanager
async def listen_for_callers(
    view: ClusterView, address: str, credentials: AnyCredentials, revoked: RevocationList
) -> AsyncIterator[UnknownCallers]:
    """Refuse all calls at a node's address, and record the nodes among the callers."""
    callers = UnknownCallers(view)
    server = grpc.aio.server(options=build_server_options(CONNECTIONS_MAX))
    server.add_generic_rpc_handlers((_RefusingHandler(callers, revoked),))
    add_port(server, address, credentials)
    await server.start()
    try:
        yield callers
    finally:
        await server.stop(0.1)


class _RefusingHandler(grpc.GenericRpcHandler):  # type: ignore[type-arg]
    """Responds with UNAVAILABLE, because a client would not retry after UNIMPLEMENTED."""

    def __init__(self, callers: UnknownCallers, revoked: RevocationList) -> None:
        self._callers = callers
        self._revoked = revoked

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        if handler_call_details.method == _EXCHANGE:
            parse = raft_pb2.ExchangeRequest.FromString
            return grpc.stream_unary_rpc_method_handler(self._read_hello, parse)
        return grpc.stream_unary_rpc_method_handler(self._refuse)

    async def _read_hello(self, frames: Any, context: Any) -> None:
        with suppress(TimeoutError, StopAsyncIteration, errors.MailraftError):
            # This server has no interceptor, and a certificate of any role can have a node's name.
            caller = access.authorize_method(_EXCHANGE, access.authenticate(context), ())
            self._revoked.check(caller.certificate if caller else None)
            async with asyncio.timeout(HELLO_S_MAX):
                first = await anext(frames)
            self._callers.record(first.hello, get_certificate_names(context))
        await self._refuse(frames, context)

    async def _refuse(self, _requests: Any, context: Any) -> None:
        message = "the node is looking for its cluster"
        await context.abort(grpc.StatusCode.UNAVAILABLE, message, callees.REDIAL_TRAILERS)
