"""The gRPC listener of a gateway, which is a router that serves the calls of ROUTE_GATEWAY itself.

The listener sees passwords and acts on behalf of its callers, which the role gateway must not be
able to do. It therefore has a certificate of its own, with the role router. The role node is
narrower, and suffices for all calls that a service may make.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from prometheus_client import CollectorRegistry

from mailraft.gateway.grpc.calls import DelegatingClient, ServicerTable
from mailraft.router.core.placeholder_map import make_placeholder_map
from mailraft.router.server import service
from mailraft.wire import feature_levels
from mailraft.wire.credentials import CONNECTIONS_MAX, AnyCredentials, CannotListenError, Insecure
from mailraft.wire.server.rate_limits import CallerLimits

STORE_DEADLINE_S: Final = 20.0  # This outlasts a leader election.


@dataclass(frozen=True, slots=True)
class GrpcOptions:
    """The configuration of a gRPC listener. `service.serve` describes the fields of a router."""

    address: str
    servers: Sequence[str]
    credentials: AnyCredentials
    advertise_address: str = ""  # By default, nodes and routers connect to `address`.
    slow_call_ms: int = 0
    audit_file: Path | None = None
    account_key: bytes = b""
    connections_max: int = CONNECTIONS_MAX
    caller_limits: CallerLimits = field(default_factory=CallerLimits)
    drain_s: float = service.DRAIN_S
    zone: str = ""


class GrpcListener:
    """Serves the whole API from `start` until `stop`. The owner must then close `client`."""

    def __init__(self, options: GrpcOptions, registry: CollectorRegistry) -> None:
        self._options = options
        self._registry = registry
        self._router: service.RouterServer | None = None
        self.client = create_client(
            options.servers, options.credentials, STORE_DEADLINE_S, options.zone
        )
        self.advertise_address = options.advertise_address

    async def start(self, servicers: Sequence[object]) -> str:
        """Bind the address and return it. Calls are accepted once a server has sent the map."""
        options = self._options
        try:
            self._router = await service.serve(
                make_placeholder_map(options.servers),
                options.credentials,
                options.address,
                registry=self._registry,
                slow_call_ms=options.slow_call_ms,
                audit_file=options.audit_file,
                account_key=options.account_key,
                connections_max=options.connections_max,
                caller_limits=options.caller_limits,
                seeds=options.servers,
                zone=options.zone,
                serve_gateway_call=ServicerTable(servicers, self.client).serve,
            )
        except CannotListenError as error:
            error.setting = "grpc_address"
            raise
        address = f"{options.address.rpartition(':')[0]}:{self._router.port}"
        self.advertise_address = options.advertise_address or address
        return address

    def find_failure(self, *, is_registered: bool) -> str:
        """Return why the listener is not ready, or "" if it is."""
        if self._router is None:
            return "the listener is starting"
        level = self._router.dispatcher.table.topology.feature_level
        if level >= feature_levels.GATEWAY_CALLS and not is_registered:
            return "the listener has not registered with the cluster"
        return next(filter(None, self._router.checks().values()), "")

    async def stop(self, grace_s: float) -> None:
        """Stop accepting calls, and give the running ones `grace_s` seconds to finish."""
        if self._router is not None:
            await self._router.stop(drain_s=self._options.drain_s, grace_s=grace_s)


def create_client(
    servers: Sequence[str], credentials: AnyCredentials, deadline_s: float, zone: str = ""
) -> DelegatingClient:
    """Return a client that has the credentials of a listener."""
    if isinstance(credentials, Insecure):
        return DelegatingClient(servers, insecure=True, deadline_s=deadline_s, zone=zone)
    return DelegatingClient(
        servers,
        certs=credentials.directory,
        name=credentials.name,
        deadline_s=deadline_s,
        zone=zone,
    )
