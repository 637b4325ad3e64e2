"""A router within a node, for the calls of plain stubs that the node cannot serve by itself.

Routers and mailraft's clients send the epoch of their cluster map, and their calls are never
forwarded. A call therefore makes at most one additional hop. The node's interceptor has already
authorized and limited the call, as that of a router would.

The second node treats the first as a router, but only for the mail methods that a router may call
under its own name. A node's certificate therefore opens no method that is reserved for operators.

The calls of ROUTE_GATEWAY are an exception: they are forwarded for every caller, to a gateway.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing
from itertools import islice
from typing import Any, NamedTuple, Protocol

import grpc

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.destinations import find_destination
from mailraft.router.core.methods import METHODS, ApiMethod, Route, get_batched_method
from mailraft.router.server import large_messages
from mailraft.router.server.gateway_calls import GatewayForwarder
from mailraft.router.server.handlers import Context, make_gateway_handler, make_handler
from mailraft.v1 import cluster_pb2
from mailraft.wire import errors, feature_levels, limits, metadata
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.server import access

# After one of these errors the call has had no effect, and another replica may serve it.
_FAILOVER_ERRORS = (
    errors.NotLeaderError,
    errors.NoLeaderError,
    errors.StaleRouteError,
    errors.ReplicaLaggingError,
)
_FAILOVER_REASONS = frozenset(each.reason for each in _FAILOVER_ERRORS)
# With less time than this, the local error tells the caller more than another attempt would.
FAILOVER_MIN_S = 0.2
SLOW_READER_TIMEOUT_S = 30.0
# A healthy node moves a delayed feed to another replica within this time.
FEED_RECOVERY_S = 1.5

Behavior = Callable[..., Any]


class LocalLeadership(NamedTuple):
    """What a node's replica knows about the leader of its shard. `leader` is a replica id, or 0."""

    leader: int
    term: int
    leading: bool


class ForwardingNode(Protocol):
    """The interface through which a Forwarder uses its node."""

    def get_map(self) -> cluster_pb2.ClusterMap: ...

    def get_leadership(self, shard: int) -> LocalLeadership | None:
        """Return the view of the node's full replica of a shard, or None if none is running."""

    def resolve_address(self, address: str) -> str:
        """Return the address at which this node reaches the node with an address of the map."""


class _MethodName(NamedTuple):
    """The part of grpc.HandlerCallDetails that selects a handler."""

    method: str


class Forwarder:
    """Chooses between a node's own handler and that of a router for each call."""

    def __init__(self, node: ForwardingNode, credentials: AnyCredentials) -> None:
        self._node = node
        pool = ConnectionPool(
            credentials, metadata=access.FORWARDED_METADATA, resolve=node.resolve_address
        )
        self._dispatcher = Dispatcher(node.get_map(), credentials, pool=pool)
        self._gateways = GatewayForwarder(self._dispatcher.nodes, credentials)

    async def close(self) -> None:
        await self._gateways.close()
        await self._dispatcher.close()

    def find_bottleneck(self, account_id: str) -> str | int:
        """Return what the calls for an account wait for, as far as this node knows."""
        return self._dispatcher.table.find_bottleneck(account_id)

    def wrap_handlers(self, services: Sequence[Any], stopping: asyncio.Event) -> list[Any]:
        """Return generic gRPC handlers that take precedence over the node's own `services`."""
        by_service: dict[str, dict[str, Any]] = {}
        for path in access.FORWARDABLE & METHODS.keys():
            method, name = METHODS[path], _MethodName(path)
            if method.route is Route.GATEWAY:
                by_service.setdefault(method.service, {})[method.name] = self._wrap_gateway(method)
                continue
            local = next(filter(None, (each.service(name) for each in services)))
            remote = make_handler(self._dispatcher, method, stopping)
            wrap: Callable[[ApiMethod, Behavior, Behavior], Behavior] = {
                "unary_unary": self._wrap_unary,
                "unary_stream": self._wrap_stream,
                "stream_unary": self._wrap_upload,
                "stream_stream": self._wrap_watch,
            }[method.kind]
            if method.name == "WatchFeed":
                wrap = self._wrap_feed
            behavior = wrap(method, getattr(local, method.kind), getattr(remote, method.kind))
            make = getattr(grpc, f"{method.kind}_rpc_method_handler")
            handler = make(behavior, local.request_deserializer, local.response_serializer)
            by_service.setdefault(method.service, {})[method.name] = handler
        return [grpc.method_handlers_generic_handler(*each) for each in by_service.items()]

    def _wrap_gateway(self, method: ApiMethod) -> Any:
        remote: Any = make_gateway_handler(self._dispatcher, method, self._gateways)

        async def call(request: Any, context: Context) -> Any:
            await self._update_map()
            return await remote.unary_unary(request, context)

        return grpc.unary_unary_rpc_method_handler(
            call, remote.request_deserializer, remote.response_serializer
        )

    def _wrap_unary(self, method: ApiMethod, local: Behavior, remote: Behavior) -> Behavior:
        async def call(request: Any, context: Context) -> Any:
            if not await self._may_forward(context) or _names_replica(request):
                return await local(request, context)
            if not self._is_local(method, request) or large_messages.is_large(request):
                return await remote(request, context)
            try:
                response = await local(request, context)
            except _FAILOVER_ERRORS:
                if not _has_time(context):
                    raise
                return await remote(request, context)
            if method.route is Route.DELIVER:
                await _redeliver(remote, request, response, context)
            return response

        return call

    def _wrap_stream(self, method: ApiMethod, local: Behavior, remote: Behavior) -> Behavior:
        async def call(request: Any, context: Context) -> AsyncIterator[Any]:
            may_forward = await self._may_forward(context) and not _names_replica(request)
            if not may_forward or self._is_local(method, request):
                try:
                    async for response in local(request, context):
                        may_forward = False
                        yield response
                except errors.StaleRouteError:
                    if not (may_forward and _has_time(context)):
                        raise
                else:
                    return
            async for response in remote(request, context):
                yield response

        return call

    def _wrap_feed(self, _: ApiMethod, _local: Behavior, remote: Behavior) -> Behavior:
        """Merge the feeds of the shards for every caller, even for one that has a cluster map."""

        async def call(request: Any, context: Context) -> AsyncIterator[Any]:
            await self._dispatcher.nodes.install(self._node.get_map())
            has_map = metadata.is_routed(context.invocation_metadata())
            was_current = False
            leave_s = math.inf
            async with aclosing(remote(request, context)) as responses:
                async for response in responses:
                    yield response
                    if not (response.delayed and has_map):
                        was_current = True
                        leave_s = math.inf
                    elif time.monotonic() >= leave_s or not self._knows_any_leader():
                        # This node may be the one that is cut off. Clients of every release turn
                        # to another node after an error without a reason.
                        raise errors.UnavailableError("this node cannot read the whole feed")
                    elif was_current:
                        # A feed that starts delayed stays, because the shard is probably down.
                        leave_s = min(leave_s, time.monotonic() + FEED_RECOVERY_S)

        return call

    def _knows_any_leader(self) -> bool:
        views = map(self._node.get_leadership, self._dispatcher.table.topology.shards)
        return any(each is not None and each.leader for each in views)

    def _wrap_upload(self, _: ApiMethod, local: Behavior, remote: Behavior) -> Behavior:
        async def call(requests: Any, context: Context) -> Any:
            return await (remote if await self._may_forward(context) else local)(requests, context)

        return call

    def _wrap_watch(self, _: ApiMethod, local: Behavior, remote: Behavior) -> Behavior:
        async def call(requests: Any, context: Context) -> None:
            if not await self._may_forward(context) or all(
                map(self._node.get_leadership, self._dispatcher.table.topology.shards)
            ):
                await local(requests, context)
                return
            responses = remote(requests, context)
            try:
                async for response in responses:
                    async with asyncio.timeout(SLOW_READER_TIMEOUT_S):
                        await context.write(response)
            except TimeoutError:
                reason = f"Watch: the client read no response for {SLOW_READER_TIMEOUT_S:.0f} s"
                raise errors.OverloadedError(reason) from None
            finally:
                await responses.aclose()

        return call

    async def _may_forward(self, context: Context) -> bool:
        """Return whether a call may be forwarded, and if so update the dispatcher's map."""
        if metadata.is_routed(context.invocation_metadata()):
            return False
        current = await self._update_map()
        return current.feature_level >= feature_levels.FORWARDING

    async def _update_map(self) -> cluster_pb2.ClusterMap:
        """Give the node's current map to the dispatcher, and return it."""
        current = self._node.get_map()
        if current.epoch > self._dispatcher.table.epoch:
            await self._dispatcher.nodes.install(current)
        return current

    def _is_local(self, method: ApiMethod, request: Any) -> bool:
        """Return whether this node has the replicas, or the leaders, that a request needs."""
        topology = self._dispatcher.table.topology
        match method.route:
            case Route.BATCH:
                return len(request.items) > limits.BATCH_ITEMS_MAX or all(
                    self._is_local(get_batched_method(field), getattr(item, field))
                    for item in request.items
                    if (field := item.WhichOneof("request"))
                )
            case Route.DELIVER:
                recipients = (each for one in request.deliveries for each in one.recipients)
                shards = {
                    topology.find_shard(each.account_id)
                    for each in islice(recipients, limits.RECIPIENTS_PER_CALL_MAX)
                }
                return all(self._can_serve(shard, as_leader=True) for shard in shards)
            case Route.EVERY_SHARD:
                return False  # The page tokens must be the same at every server.
            case _:
                if _names_replica(request):
                    return True
                destination = find_destination(topology, method, request)
                as_leader = method.route is Route.WRITE or destination.is_default_read
                return self._can_serve(destination.shard, as_leader=as_leader)

    def _can_serve(self, shard: int, *, as_leader: bool) -> bool:
        """Return whether the local replica suffices, and tell the dispatcher about its leader."""
        known = self._node.get_leadership(shard)
        if known is None:
            return False
        if known.leader:
            self._dispatcher.table.record_hint(shard, term=known.term, replica_id=known.leader)
        return known.leading or not as_leader


async def _redeliver(remote: Behavior, request: Any, response: Any, context: Context) -> None:
    """Complete the response to a delivery during which this node stopped being a leader."""
    results = _list_recipient_results(response)
    if any(each.reason in _FAILOVER_REASONS for each in results) and _has_time(context):
        repeated = _list_recipient_results(await remote(request, context))
        for first, second in zip(results, repeated, strict=True):
            if first.reason in _FAILOVER_REASONS:
                first.CopyFrom(second)


def _list_recipient_results(response: Any) -> list[Any]:
    return [each for result in response.results for each in result.recipients]


def _names_replica(request: Any) -> bool:
    options = getattr(request, "read_options", None)
    return options is not None and bool(options.require_replica)


def _has_time(context: Context) -> bool:
    remaining_s = context.time_remaining()
    return remaining_s is None or remaining_s > FAILOVER_MIN_S
