"""The gRPC handlers that pass the calls of the API to a dispatcher."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.uploads import upload
from mailraft.router.aio.watch import Watches
from mailraft.router.core.methods import METHODS, ApiMethod, Duration, Route, get_account_id
from mailraft.router.server import buffered_uploads, downloads, feed, large_messages
from mailraft.router.server.gateway_calls import GatewayForwarder, ServeGatewayCall
from mailraft.v1 import blob_pb2, change_pb2, delivery_pb2, feed_pb2
from mailraft.wire import errors, limits, metadata, principals, submissions
from mailraft.wire.deadlines import MARGIN_S, compute_time_budget
from mailraft.wire.server import access
from mailraft.wire.server.incoming import RequestStream, drain

Context = Any  # This stands for grpc.aio.ServicerContext, which is generic only in its stubs.


def make_handlers(
    dispatcher: Dispatcher,
    stopping: asyncio.Event,
    gateway: GatewayForwarder | ServeGatewayCall | None = None,
) -> tuple[grpc.GenericRpcHandler[Any, Any], ...]:
    """Return the gRPC handlers that forward every method in the method table to the dispatcher.

    The calls of ROUTE_GATEWAY go to `gateway` instead, if it is given.
    """
    by_service: dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]] = {}
    for method in METHODS.values():
        if method.route is Route.GATEWAY and gateway is not None:
            handler = make_gateway_handler(dispatcher, method, gateway)
        else:
            handler = make_handler(dispatcher, method, stopping)
        by_service.setdefault(method.service, {})[method.name] = handler
    return tuple(
        grpc.method_handlers_generic_handler(service, table)
        for service, table in by_service.items()
    )


def make_handler(
    dispatcher: Dispatcher, method: ApiMethod, stopping: asyncio.Event
) -> grpc.RpcMethodHandler[Any, Any]:
    make: Callable[..., grpc.RpcMethodHandler[Any, Any]]
    behavior: Callable[..., Any]
    if method.route is Route.UPLOAD:
        make, behavior = grpc.stream_unary_rpc_method_handler, _make_upload_handler(dispatcher)
    elif method.route is Route.WATCH:
        make, behavior = (
            grpc.stream_stream_rpc_method_handler,
            _make_watch_handler(dispatcher, stopping),
        )
    elif method.server_streaming:
        make, behavior = (
            grpc.unary_stream_rpc_method_handler,
            _make_stream_handler(dispatcher, method, stopping),
        )
    else:
        make, behavior = (
            grpc.unary_unary_rpc_method_handler,
            _make_unary_handler(dispatcher, method),
        )
    return make(
        behavior,
        request_deserializer=method.request.FromString,
        response_serializer=method.response.SerializeToString,
    )


def make_gateway_handler(
    dispatcher: Dispatcher, method: ApiMethod, gateway: GatewayForwarder | ServeGatewayCall
) -> grpc.RpcMethodHandler[Any, Any]:
    """Return the handler of a method of ROUTE_GATEWAY, which forwards or serves its calls."""

    async def call(request: Message, context: Context) -> Message:
        check_account(context, request)
        await dispatcher.nodes.require_feature_level(submissions.get_required_level(request))
        remaining_s = context.time_remaining()
        if remaining_s is None and (method.mutation or method.duration is Duration.LONG):
            remaining_s = limits.DEADLINE_MAX_MS / 1000
        end_s = time.monotonic() + compute_time_budget(remaining_s)
        if not isinstance(gateway, GatewayForwarder):
            return await gateway(method, request, end_s)
        if access.FORWARDED_KEY in dict(context.invocation_metadata() or ()):
            # Forwarding the call again could send it in a circle.
            raise errors.GatewayUnavailableError("its address belongs to a node or a router")
        return await gateway.forward(method, request, end_s)

    make: Callable[..., grpc.RpcMethodHandler[Any, Any]] = grpc.unary_unary_rpc_method_handler
    return make(call, method.request.FromString, method.response.SerializeToString)


def _make_unary_handler(dispatcher: Dispatcher, method: ApiMethod) -> Callable[..., Any]:
    async def call(request: Message, context: Context) -> Message:
        try:
            check_account(context, request)
            principals.check_feature_level(request, dispatcher.table.topology.feature_level)
            if large_messages.is_large(request):
                return await _store_large(dispatcher, request, _compute_store_deadline_s(context))
            return await dispatcher.unary(method, request, compute_deadline_s(context, request))
        except errors.MailraftError as error:
            await errors.abort(context, access.to_forwarding_error(error))

    return call


async def _store_large(dispatcher: Dispatcher, request: Any, end_s: float) -> Message:
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        return await large_messages.deliver(dispatcher, request, end_s)
    return await large_messages.append(dispatcher, request, end_s)


def _make_stream_handler(
    dispatcher: Dispatcher, method: ApiMethod, stopping: asyncio.Event
) -> Callable[..., Any]:
    async def call(request: Message, context: Context) -> AsyncIterator[Message]:
        try:
            check_account(context, request)
            principals.check_feature_level(request, dispatcher.table.topology.feature_level)
            deadline_s = _compute_stream_deadline_s(context)
            responses: AsyncIterator[Message]
            if isinstance(request, blob_pb2.DownloadBlobRequest):
                responses = downloads.download(dispatcher, request, deadline_s)
            elif isinstance(request, feed_pb2.WatchFeedRequest):
                responses = feed.watch_feed(dispatcher, request)
            else:
                responses = dispatcher.stream(method, request, deadline_s)
            if method.name.startswith("Watch"):
                responses = _forward_until_stopped(stopping, responses)
            async for response in responses:
                yield response
        except errors.MailraftError as error:
            await errors.abort(context, access.to_forwarding_error(error))

    return call


def _make_upload_handler(dispatcher: Dispatcher) -> Callable[..., Any]:
    async def call(requests: RequestStream, context: Context) -> blob_pb2.UploadBlobResponse:
        try:
            header = await anext(requests, None)
            if header is None or header.WhichOneof("part") != "header":
                raise errors.BadFieldError(
                    fields={"header": "the first message of an upload must be the header"}
                )
            check_account(context, header.header)
            access.check_stream_request(header.header)
            principals.check_feature_level(header.header, dispatcher.table.topology.feature_level)
            if not (header.header.size_bytes and header.header.sha256):
                blob = await buffered_uploads.receive_blob(header.header, requests)
                end_s = _compute_store_deadline_s(context)
                return await buffered_uploads.store_blob(
                    dispatcher, header.header, blob, end_s, requests.wait_for_turn
                )
            return await upload(dispatcher, header, requests, _compute_stream_deadline_s(context))
        except errors.MailraftError as error:
            await drain(requests)
            await errors.abort(context, access.to_forwarding_error(error))

    return call


def _make_watch_handler(dispatcher: Dispatcher, stopping: asyncio.Event) -> Callable[..., Any]:
    watches = Watches(dispatcher, checks_principals=True)

    async def call(
        requests: AsyncIterator[change_pb2.WatchRequest], context: Context
    ) -> AsyncIterator[change_pb2.WatchResponse]:
        try:
            async for response in _forward_until_stopped(stopping, watches.watch(requests)):
                yield response
        except errors.MailraftError as error:
            await errors.abort(context, access.to_forwarding_error(error))

    return call


async def _forward_until_stopped[Response](
    stopping: asyncio.Event, responses: AsyncIterator[Response]
) -> AsyncIterator[Response]:
    """Yield the responses of a stream, and raise ShuttingDownError when the router stops."""
    stop = asyncio.ensure_future(stopping.wait())
    next_response = asyncio.ensure_future(anext(responses, None))
    try:
        while True:
            await asyncio.wait({stop, next_response}, return_when=asyncio.FIRST_COMPLETED)
            if not next_response.done():
                raise errors.ShuttingDownError("the router is shutting down")
            response = next_response.result()
            if response is None:
                return
            yield response
            next_response = asyncio.ensure_future(anext(responses, None))
    finally:
        stop.cancel()
        next_response.cancel()


def check_account(context: Context, request: Message) -> None:
    """Reject a request whose account_id differs from the account named in the call's metadata."""
    metadata.check_account(context.invocation_metadata(), get_account_id(request), "account_id")


def compute_deadline_s(context: Context, request: object = None) -> float:
    """Return the deadline of a call on the event loop's clock, using the default if it has none."""
    budget_s = compute_time_budget(context.time_remaining(), request)
    return asyncio.get_running_loop().time() + budget_s


def _compute_store_deadline_s(context: Context) -> float:
    """Return the deadline of a call with large messages, which may exceed the usual maximum."""
    remaining_s, budget_s = context.time_remaining(), buffered_uploads.STORE_MAX_S
    if remaining_s is not None:
        budget_s = min(budget_s, remaining_s - MARGIN_S)
    return asyncio.get_running_loop().time() + budget_s


def _compute_stream_deadline_s(context: Context) -> float | None:
    remaining_s = context.time_remaining()
    if remaining_s is None:
        return None
    return asyncio.get_running_loop().time() + float(remaining_s)
