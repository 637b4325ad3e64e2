"""The router's gRPC server, which forwards every service of the API according to the method table.

A router's only state is the cluster map and its connections, so any number of routers can run.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import grpc
from google.protobuf.message import Message
from grpc_health.v1 import health
from grpc_reflection.v1alpha import reflection
from prometheus_client import CollectorRegistry

from mailraft.router.aio.collector import DispatchCollector
from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.follow import follow_cluster_map
from mailraft.router.aio.nodes import Refresh
from mailraft.router.aio.uploads import upload
from mailraft.router.aio.watch import Watches
from mailraft.router.core.methods import METHODS, SERVICES, ApiMethod, Route, get_account_id
from mailraft.v1 import blob_pb2, change_pb2, cluster_pb2
from mailraft.wire import credentials as wire_credentials
from mailraft.wire import errors, metadata
from mailraft.wire.deadlines import compute_time_budget
from mailraft.wire.server import access, tunnel
from mailraft.wire.server.audit import AuditLog
from mailraft.wire.server.health import HealthServicer, add_health_service
from mailraft.wire.server.incoming import drain
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import AdmissionControl, CallerLimiter, CallerLimits
from mailraft.wire.server.rpc_metrics import RpcMetrics
from mailraft.wire.server.slow_log import SlowLog

# Beyond these numbers of concurrent calls and streams, requests get OVERLOADED with a retry delay.
CALLS_MAX = 4_096
STREAMS_MAX = 4_096
# After health checks start to report NOT_SERVING, calls are still accepted for this long, so that
# callers have time to notice.
DRAIN_S = 1.0
STOP_GRACE_S = 10.0

Response = TypeVar("Response")
Context = Any  # This stands for grpc.aio.ServicerContext, which is generic only in its stubs.


class RouterServer:
    """A running router: its gRPC server, its dispatcher and its subscription to the cluster map."""

    def __init__(
        self,
        server: grpc.aio.Server,
        port: int,
        dispatcher: Dispatcher,
        servicer: HealthServicer,
        stopping: asyncio.Event,
    ) -> None:
        self.port = port
        self.dispatcher = dispatcher
        self._server = server
        self._health, self._stopping = servicer, stopping
        self._following = asyncio.create_task(follow_cluster_map(dispatcher.nodes))

    def checks(self) -> Mapping[str, str]:
        """Return the readiness checks by name, each with its failure message or "" if it passes."""
        balancer = self.dispatcher.nodes.balancer
        endpoints = balancer.table.topology.cluster_endpoints
        all_suspect = all(balancer.loads.is_suspect(endpoint.address) for endpoint in endpoints)
        return {"serving": "", "nodes": "no node responds" if endpoints and all_suspect else ""}

    async def wait(self) -> None:
        """Wait until the router has stopped."""
        await self._server.wait_for_termination()

    async def stop(self, *, drain_s: float = DRAIN_S, grace_s: float = STOP_GRACE_S) -> None:
        """Shut the router down gracefully.

        The router reports NOT_SERVING, accepts calls for another `drain_s` seconds, and gives
        running calls `grace_s` seconds to finish. Watch streams end with SHUTTING_DOWN, so that
        their callers continue at another router.
        """
        await self._health.enter_graceful_shutdown()
        await asyncio.sleep(drain_s)
        self._stopping.set()
        self._following.cancel()
        await asyncio.wait([self._following])
        await self._server.stop(grace_s)
        await self.dispatcher.close()


async def serve(
    cluster_map: cluster_pb2.ClusterMap,
    credentials: wire_credentials.AnyCredentials,
    address: str,
    *,
    refresh: Refresh | None = None,
    capabilities: cluster_pb2.GetCapabilitiesResponse | None = None,
    registry: CollectorRegistry | None = None,
    slow_call_ms: int = 0,
    zone: str = "",
    calls_max: int = CALLS_MAX,
    audit_file: Path | None = None,
    account_key: bytes = b"",
    connections_max: int = wire_credentials.CONNECTIONS_MAX,
    caller_limits: CallerLimits | None = None,
) -> RouterServer:
    """Start a router and return it.

    Args:
        cluster_map: The initial cluster map.
        credentials: The credentials for listening and for connecting to nodes.
        address: The host:port to listen on. Port 0 selects a free port.
        refresh: A function that fetches a newer map. By default, the nodes are queried.
        capabilities: The response to GetCapabilities. By default, a node is queried.
        registry: The Prometheus registry for the router's metrics. None exports no metrics.
        slow_call_ms: Calls that take longer are logged. 0 disables the slow log.
        zone: The zone in which the router runs, named as in the nodes' settings.
        calls_max: The number of concurrent calls beyond which requests get OVERLOADED.
        audit_file: The audit log file. With None, audit records go to the ordinary log.
        account_key: The key that hashes account ids in the ordinary log. By default it is random.
        connections_max: The number of connections beyond which new connections are closed.
        caller_limits: The limits that apply to each caller. None selects the defaults.
    """
    dispatcher = Dispatcher(
        cluster_map, credentials, refresh=refresh, capabilities=capabilities, zone=zone
    )
    calls = RpcMetrics(registry or CollectorRegistry())
    if registry is not None:
        registry.register(DispatchCollector(lambda: dispatcher))
    interceptor = Interceptor(
        AuditLog(audit_file, account_key=account_key or secrets.token_bytes(32)).record,
        CallerLimiter(caller_limits or CallerLimits()),
        (calls.on_call_end, SlowLog(slow_call_ms, "nodes").on_call_end),
        (calls.on_stream_start,),
        admission=AdmissionControl(calls_max, STREAMS_MAX),
    )
    server = grpc.aio.server(
        options=wire_credentials.build_server_options(connections_max),
        interceptors=[interceptor],
    )
    stopping = asyncio.Event()
    servicer = await add_health_service(server, SERVICES)
    served = make_handlers(dispatcher, stopping)
    server.add_generic_rpc_handlers((*served, tunnel.create_handler(served, stopping)))
    reflection.enable_server_reflection(
        (*SERVICES, tunnel.SERVICE, health.SERVICE_NAME, reflection.SERVICE_NAME), server
    )
    port = wire_credentials.add_port(server, address, credentials)
    await server.start()
    return RouterServer(server, port, dispatcher, servicer, stopping)


def make_handlers(
    dispatcher: Dispatcher, stopping: asyncio.Event
) -> tuple[grpc.GenericRpcHandler[Any, Any], ...]:
    """Return the gRPC handlers that forward every method in the method table to the dispatcher."""
    by_service: dict[str, dict[str, grpc.RpcMethodHandler[Any, Any]]] = {}
    for method in METHODS.values():
        by_service.setdefault(method.service, {})[method.name] = _make_handler(
            dispatcher, method, stopping
        )
    return tuple(
        grpc.method_handlers_generic_handler(service, table)
        for service, table in by_service.items()
    )


def _make_handler(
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


def _make_unary_handler(dispatcher: Dispatcher, method: ApiMethod) -> Callable[..., Any]:
    async def call(request: Message, context: Context) -> Message:
        try:
            check_account(context, request)
            return await dispatcher.unary(method, request, compute_deadline_s(context))
        except errors.MailraftError as error:
            await errors.abort(context, error)

    return call


def _make_stream_handler(
    dispatcher: Dispatcher, method: ApiMethod, stopping: asyncio.Event
) -> Callable[..., Any]:
    async def call(request: Message, context: Context) -> AsyncIterator[Message]:
        try:
            check_account(context, request)
            responses: AsyncIterator[Message] = dispatcher.stream(
                method, request, _compute_stream_deadline_s(context)
            )
            if method.name.startswith("Watch"):
                responses = _forward_until_stopped(stopping, responses)
            async for response in responses:
                yield response
        except errors.MailraftError as error:
            await errors.abort(context, error)

    return call


def _make_upload_handler(dispatcher: Dispatcher) -> Callable[..., Any]:
    async def call(
        requests: AsyncIterator[blob_pb2.UploadBlobRequest], context: Context
    ) -> blob_pb2.UploadBlobResponse:
        try:
            header = await anext(requests, None)
            if header is None or header.WhichOneof("part") != "header":
                raise errors.BadFieldError(
                    fields={"header": "the first message of an upload must be the header"}
                )
            check_account(context, header.header)
            access.check_account(header.header.account_id)
            return await upload(dispatcher, header, requests, _compute_stream_deadline_s(context))
        except errors.MailraftError as error:
            await drain(requests)
            await errors.abort(context, error)

    return call


def _make_watch_handler(dispatcher: Dispatcher, stopping: asyncio.Event) -> Callable[..., Any]:
    watches = Watches(dispatcher)

    async def call(
        requests: AsyncIterator[change_pb2.WatchRequest], context: Context
    ) -> AsyncIterator[change_pb2.WatchResponse]:
        try:
            async for response in _forward_until_stopped(stopping, watches.watch(requests)):
                yield response
        except errors.MailraftError as error:
            await errors.abort(context, error)

    return call


async def _forward_until_stopped(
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


def compute_deadline_s(context: Context) -> float:
    """Return the deadline of a call on the event loop's clock, using the default if it has none."""
    return asyncio.get_running_loop().time() + compute_time_budget(context.time_remaining())


def _compute_stream_deadline_s(context: Context) -> float | None:
    remaining_s = context.time_remaining()
    if remaining_s is None:
        return None
    return asyncio.get_running_loop().time() + float(remaining_s)
