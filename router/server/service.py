"""The router's gRPC server, which forwards every service of the API according to the method table.

A router's only state is the cluster map and its connections, so any number of routers can run.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path

import grpc
from grpc_health.v1 import health
from prometheus_client import CollectorRegistry

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.process_tasks import export_task_metrics, start_task
from mailraft.router.aio.collector import DispatchCollector
from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.follow import RETRY_S, follow_cluster_map
from mailraft.router.aio.nodes import Refresh
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.methods import SERVICES
from mailraft.router.server.gateway_calls import GatewayForwarder, ServeGatewayCall
from mailraft.router.server.handlers import make_handlers
from mailraft.router.server.node_calls import RESPONSE_MAX_BYTES, NodeRelay
from mailraft.router.server.readiness import NodeContact
from mailraft.v1 import cluster_pb2
from mailraft.wire import callees
from mailraft.wire import credentials as wire_credentials
from mailraft.wire.server import access, tunnel
from mailraft.wire.server.audit import AuditLog
from mailraft.wire.server.factory import create_server
from mailraft.wire.server.health import HealthServicer, add_health_service
from mailraft.wire.server.interceptor import Interceptor
from mailraft.wire.server.rate_limits import AdmissionControl, CallerLimiter, CallerLimits
from mailraft.wire.server.reflection import add_reflection_service
from mailraft.wire.server.revocation import RevocationList
from mailraft.wire.server.rpc_metrics import RpcMetrics
from mailraft.wire.server.slow_log import SlowLog

# Beyond these numbers of concurrent calls and streams, requests get OVERLOADED with a retry delay.
CALLS_MAX = 4_096
STREAMS_MAX = 4_096
# After health checks start to report NOT_SERVING, calls are still accepted for this long, so that
# callers have time to notice.
DRAIN_S = 1.0
STOP_GRACE_S = 10.0


class RouterServer:
    """A running router: its gRPC server, its dispatcher and its subscription to the cluster map."""

    def __init__(
        self,
        server: grpc.aio.Server,
        port: int,
        dispatcher: Dispatcher,
        servicer: HealthServicer,
        stopping: asyncio.Event,
        gateways: GatewayForwarder | None = None,
        *,
        is_started: bool = True,
        relay: NodeRelay | None = None,
    ) -> None:
        self._gateways = gateways
        self._relay = relay
        self._is_started = is_started
        self.port = port
        self.dispatcher = dispatcher
        self._server = server
        self._health, self._stopping = servicer, stopping
        following = BackgroundTask(
            "cluster map",
            self._follow_map,
            interval_s=RETRY_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            retry_s=RETRY_S,
        )
        self._following = start_task(following)
        self._contact = NodeContact(dispatcher.nodes)
        self._probing = start_task(self._contact.declare_task())

    def checks(self) -> Mapping[str, str]:
        """Return the readiness checks by name, each with its failure message or "" if it passes."""
        return {
            "serving": "" if self._is_started else "no server has sent the cluster map",
            "nodes": "" if self._contact.is_established else "no node responds",
        }

    async def _follow_map(self) -> None:
        nodes = self.dispatcher.nodes
        if not self._is_started:
            await nodes.refresh()
            if not nodes.table.epoch:
                return
            await self._server.start()
            self._is_started = True
        await follow_cluster_map(nodes)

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
        self._probing.cancel()
        await asyncio.wait([self._following, self._probing])
        if not self._is_started:
            await self._server.start()  # gRPC releases only the port of a server that has started.
        await self._server.stop(grace_s)
        if self._gateways is not None:
            await self._gateways.close()
        if self._relay is not None:
            await self._relay.close()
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
    seeds: Sequence[str] = (),
    serve_gateway_call: ServeGatewayCall | None = None,
    reuse_port: bool = False,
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
        seeds: Servers that have the map. With them, `cluster_map` may be a placeholder, and calls
            are accepted once the real map has arrived.
        serve_gateway_call: Serves the calls of ROUTE_GATEWAY. By default, they are forwarded.
        reuse_port: Whether other processes of this user may listen on the same port.
    """
    # The listener of a gateway may have the certificate of a node.
    metadata = access.FORWARDED_METADATA if serve_gateway_call else ()
    pool = ConnectionPool(credentials, metadata=metadata)
    dispatcher = Dispatcher(
        cluster_map,
        credentials,
        refresh=refresh,
        capabilities=capabilities,
        zone=zone,
        pool=pool,
        seeds=seeds,
    )
    export_task_metrics(registry)
    calls = RpcMetrics(registry or CollectorRegistry())
    if registry is not None:
        registry.register(DispatchCollector(lambda: dispatcher))
    revoked = RevocationList(cluster_map.revocations)
    dispatcher.table.on_map = lambda newer: revoked.update(newer.revocations)
    interceptor = Interceptor(
        AuditLog(audit_file, account_key=account_key or secrets.token_bytes(32)).record,
        CallerLimiter(caller_limits or CallerLimits()),
        (calls.on_call_end, SlowLog(slow_call_ms, "nodes").on_call_end),
        (calls.on_stream_start,),
        admission=AdmissionControl(calls_max, STREAMS_MAX),
        revoked=revoked,
        is_callee=lambda callee: callee == callees.GATEWAY and serve_gateway_call is not None,
    )
    interceptor.admission.find_bottleneck = dispatcher.table.find_bottleneck
    send_limit = ("grpc.max_send_message_length", RESPONSE_MAX_BYTES)
    port_sharing = ("grpc.so_reuseport", int(reuse_port))
    options = wire_credentials.build_server_options(connections_max, (send_limit, port_sharing))
    server = create_server(options, interceptor)
    relay = None
    # A gateway does not relay, because a node's certificate cannot act for an operator.
    if serve_gateway_call is None:
        relay = NodeRelay(dispatcher.nodes, credentials)
        server.add_generic_rpc_handlers(relay.make_handlers())
    stopping = asyncio.Event()
    servicer = await add_health_service(server, SERVICES)
    gateways = GatewayForwarder(dispatcher.nodes, credentials)
    gateway = gateways if serve_gateway_call is None else gateways.guard(serve_gateway_call)
    served = make_handlers(dispatcher, stopping, gateway)
    server.add_generic_rpc_handlers((*served, tunnel.create_handler(served, stopping)))
    add_reflection_service(server, (*SERVICES, tunnel.SERVICE, health.SERVICE_NAME))
    port = wire_credentials.add_port(server, address, credentials)
    if not seeds:
        if isinstance(credentials, wire_credentials.Credentials):
            await dispatcher.nodes.refresh()  # The map file may predate a revocation.
        await server.start()
    return RouterServer(
        server, port, dispatcher, servicer, stopping, gateways, is_started=not seeds, relay=relay
    )
