"""A node, a router and gateways with gRPC listeners, in the test process and with mutual TLS."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
from prometheus_client import CollectorRegistry

from mailraft.client import AsyncClient
from mailraft.gateway.grpc.listener import GrpcOptions
from mailraft.gateway.server import Gateway, GatewayOptions
from mailraft.wire import credentials
from three_nodes import wait_until
from two_ports import ServingPorts, serve_node_and_router

DEADLINE_S = 30.0


class ApiSite:
    """The running servers.

    `addresses` has the keys "node" and "router", "gateway" for the gRPC listener of the newest
    gateway, and the names of its other listeners.
    """

    def __init__(self, ports: ServingPorts, stack: AsyncExitStack) -> None:
        self._stack = stack
        self.directory = ports.directory
        self.certs = ports.certs
        self.addresses = ports.addresses
        self.read_audit_log = ports.read_audit_log
        self.gateways: list[Gateway] = []

    def connect(self, name: str = "admin", via: str = "node", **options: Any) -> AsyncClient:
        """Return a client with the certificate `name`, whose calls all go to the server `via`."""
        options = {"deadline_s": DEADLINE_S, "direct": via == "node", **options}
        client = AsyncClient(self.addresses[via], certs=self.certs, name=name, **options)
        self._stack.push_async_callback(client.close)
        return client

    def open_channel(self, name: str = "admin", via: str = "node") -> grpc.aio.Channel:
        """Return a channel for plain stubs to the server `via`, with the certificate `name`."""
        identity = credentials.Credentials(self.certs, name)
        channel = credentials.open_channel(
            self.addresses[via], identity, credentials.BULK_CONNECTION
        )
        self._stack.push_async_callback(channel.close)
        return channel

    async def start_gateway(
        self, *, certificate: str = "router", advertise_address: str = "", **options: Any
    ) -> Gateway:
        """Start a gateway with the given fields of GatewayOptions, and wait until it is ready."""
        listener = GrpcOptions(
            "127.0.0.1:0",
            [self.addresses["node"]],
            credentials.Credentials(self.certs, certificate),
            advertise_address,
            audit_file=self.directory / "gateway.audit.jsonl",
            drain_s=0,
        )
        options = {"name": "mx", "registry": CollectorRegistry(), "grpc": listener, **options}
        gateway = Gateway(self.connect("gateway"), GatewayOptions(**options))
        self.gateways.append(gateway)
        self._stack.push_async_callback(self.stop_gateway, gateway)
        self.addresses.update(await gateway.start())
        self.addresses["gateway"] = self.addresses.pop("grpc")
        await wait_until(lambda: not gateway.checks()["grpc"])
        return gateway

    async def stop_gateway(self, gateway: Gateway, grace_s: float = 0.1) -> None:
        """Stop a gateway, unless it has already stopped."""
        if gateway in self.gateways:
            self.gateways.remove(gateway)
            await gateway.stop(grace_s)


@asynccontextmanager
async def run_api_site(
    directory: Path, *, gateways: int = 1, **options: Any
) -> AsyncIterator[ApiSite]:
    """Run a site whose gateways have the given fields of GatewayOptions."""
    async with serve_node_and_router(directory) as ports, AsyncExitStack() as stack:
        site = ApiSite(ports, stack)
        for _ in range(gateways):
            await site.start_gateway(**options)
        yield site
