"""The standard gRPC health service of nodes and routers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

import grpc
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

_Response = health_pb2.HealthCheckResponse


class HealthServicer(health.aio.HealthServicer):  # type: ignore[misc]
    """The standard gRPC health service, with Watch streams that end after NOT_SERVING.

    The standard Watch never ends, so a watcher would delay the shutdown by the whole grace period.
    It also writes while it holds a lock that `enter_graceful_shutdown` needs, so a stalled watcher
    would block the shutdown.
    """

    def __init__(self, services: Iterable[str]) -> None:
        super().__init__()
        self.services = frozenset({"", *services})  # The empty name stands for the whole server.
        self._draining = asyncio.Event()

    async def enter_graceful_shutdown(self) -> None:
        await super().enter_graceful_shutdown()
        self._draining.set()

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Any) -> None:  # noqa: N802 - gRPC defines this name
        if request.service not in self.services:
            await context.write(_Response(status=_Response.SERVICE_UNKNOWN))
            await self._draining.wait()
            return
        if not self._draining.is_set():
            await context.write(_Response(status=_Response.SERVING))
            await self._draining.wait()
        await context.write(_Response(status=_Response.NOT_SERVING))


async def add_health_service(server: grpc.aio.Server, services: Iterable[str]) -> HealthServicer:
    """Add the health service to a server, and report the named services as SERVING."""
    servicer = HealthServicer(services)
    for name in servicer.services:
        await servicer.set(name, _Response.SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(servicer, server)
    return servicer
