"""Runs one web server: its routes, its listener and the readiness probe."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from mailraft.client import AsyncClient
from mailraft.gateway.listeners.sockets import start_server
from mailraft.gateway.readiness import ReadinessProbe
from mailraft.web.api import roundcube
from mailraft.web.api import routes as api
from mailraft.web.autoconfig import routes as autoconfig
from mailraft.web.core import static
from mailraft.web.core.connections import HttpConnections
from mailraft.web.core.dispatch import WebDispatcher
from mailraft.web.core.options import WebOptions
from mailraft.web.core.routes import WebRoutes
from mailraft.web.core.services import WebServices
from mailraft.web.login import password, second_factor
from mailraft.web.pages import routes as pages

PROBE_INTERVAL_S: Final = 5.0
ROUTES: Final = WebRoutes(
    static.ROUTES,
    api.ROUTES,
    roundcube.ROUTES,
    autoconfig.ROUTES,
    pages.ROUTES,
    password.ROUTES,
    second_factor.ROUTES,
)

# aiohttp logs a malformed request with its offending line, which can contain a cookie or a token.
_http_log = logging.getLogger("mailraft.web.http")
_http_log.addFilter(
    lambda record: (
        not record.exc_info
        or not isinstance(record.exc_info[1], HttpProcessingError | web.RequestPayloadError)
    )
)


class WebServer:
    """A web server on the current event loop. It starts even while the store is unavailable."""

    def __init__(
        self, client: AsyncClient, options: WebOptions, routes: WebRoutes = ROUTES
    ) -> None:
        self.services = WebServices(client, options, routes.filters)
        self._runner = web.AppRunner(
            WebDispatcher(self.services, routes).application,
            access_log=None,  # A path can contain an account name or a one-time link.
            logger=_http_log,
            auto_decompress=False,
            max_headers=64,
        )
        self._connections = HttpConnections(self._create_handler, options, self.services.metrics)
        self._readiness = ReadinessProbe(client)
        self._listener: asyncio.Server | None = None
        self._monitor_task: asyncio.Task[None] | None = None

    async def start(self) -> str:
        """Listen, and return the bound address as HOST:PORT. Raises OSError."""
        options = self.services.options
        await self._runner.setup()
        self._listener, address = await start_server(
            options.listen_address, self._connections.create_protocol, reuse_port=False
        )
        url = options.url.rstrip("/") or f"{'https' if options.tls else 'http'}://{address}"
        self.services.options = replace(options, url=url)
        self._monitor_task = asyncio.create_task(self._monitor())
        return address

    def checks(self) -> Mapping[str, str]:
        """Return the failure reason of each readiness check by name, or "" if it passes."""
        return {"cluster": self._readiness.failure}

    async def stop(self, grace_s: float) -> None:
        """Stop accepting connections, and give the running requests `grace_s` seconds to finish."""
        if self._monitor_task is not None:
            self._monitor_task.cancel()
        if self._listener is not None:
            self._listener.close()
        if (server := self._runner.server) is not None:
            server.pre_shutdown()
            # aiohttp waits twice for this time, and takes 0 to mean without a limit.
            await server.shutdown(max(grace_s / 2, 0.01))
            self._connections.abort()
            await self._runner.cleanup()
        for backend in self.services.options.logins.external_backends:
            await backend.close()

    def _create_handler(self) -> asyncio.Protocol:
        assert self._runner.server is not None
        return self._runner.server()

    async def _monitor(self) -> None:
        """Probe the store and reload changed certificates, until cancelled."""
        while True:
            if (tls := self.services.options.tls) is not None:
                await asyncio.to_thread(tls.reload_if_changed)
            await self._readiness.probe(PROBE_INTERVAL_S)
            await asyncio.sleep(PROBE_INTERVAL_S)
