"""Limits the number and the duration of HTTP connections, which aiohttp does not do."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, cast

from mailraft.gateway.auth.throttle import get_network
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.web.core.metrics import WebMetrics
from mailraft.web.core.options import WebOptions
from mailraft.web.core.peers import is_trusted_proxy

CONNECTIONS_PER_NETWORK_MAX: Final = 100
# Within this time, a client must read the previous response and send a complete request header.
IDLE_TIMEOUT_S: Final = 30.0


class HttpConnections:
    """The open connections of one server. `create_handler` returns aiohttp's protocol."""

    def __init__(
        self,
        create_handler: Callable[[], asyncio.Protocol],
        options: WebOptions,
        metrics: WebMetrics,
    ) -> None:
        self.create_handler, self._options, self._metrics = create_handler, options, metrics
        self._total = ConnectionLimit(options.connections_max, "connections", ConnectionError)
        self._by_network = ConnectionLimit(
            CONNECTIONS_PER_NETWORK_MAX, "connections", ConnectionError
        )
        self._open: set[LimitedHttpConnection] = set()

    def create_protocol(self) -> asyncio.Protocol:
        """Return the protocol for a connection that has just been accepted."""
        return LimitedHttpConnection(self, self._options.tls.context if self._options.tls else None)

    def admit(self, connection: LimitedHttpConnection, peer: str, cleanup: ExitStack) -> bool:
        """Count a connection until `cleanup` is closed, and return whether the limits allow it."""
        try:
            cleanup.enter_context(self._total.acquire(None))
            if not is_trusted_proxy(peer, self._options.trusted_proxies):
                cleanup.enter_context(self._by_network.acquire(get_network(peer)))
        except ConnectionError:
            self._metrics.refused.inc()
            return False
        cleanup.enter_context(self._metrics.connections.track_inprogress())
        self._open.add(connection)
        cleanup.callback(self._open.discard, connection)
        return True

    def abort(self) -> None:
        """Close all connections at once."""
        for each in list(self._open):
            each.abort()


class LimitedHttpConnection(asyncio.Protocol):
    """Passes a connection on to aiohttp. It starts TLS itself, so that handshakes are counted."""

    def __init__(self, connections: HttpConnections, tls: ssl.SSLContext | None) -> None:
        self._connections, self._tls = connections, tls
        self._cleanup = ExitStack()
        self._handler: asyncio.Protocol | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._early_data = b""  # A request can arrive together with the end of the handshake.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        if not self._connections.admit(self, peer[0] if peer else "", self._cleanup):
            self.abort()
            return
        self._cleanup.callback(self.stop_idle_timer)
        self.start_idle_timer()
        if self._tls is None:
            self._start_handler(transport)
        else:
            self._transport.pause_reading()
            self._cleanup.callback(asyncio.create_task(self._start_tls(self._tls)).cancel)

    def start_idle_timer(self) -> None:
        """Close the connection unless its next request arrives in time."""
        if not self._transport.is_closing():
            self._timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self.abort)

    def stop_idle_timer(self) -> None:
        """Keep the connection open while a request is served."""
        if self._timer is not None:
            self._timer.cancel()

    def abort(self) -> None:
        """Close the connection without waiting for the client."""
        self._transport.abort()
        self._cleanup.close()

    def data_received(self, data: bytes) -> None:
        if self._handler is None:
            self._early_data += data
        else:
            self._handler.data_received(data)

    def pause_writing(self) -> None:
        if self._handler is not None:
            self._handler.pause_writing()

    def resume_writing(self) -> None:
        if self._handler is not None:
            self._handler.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._cleanup.close()
        if self._handler is not None:
            self._handler.connection_lost(exc)

    async def _start_tls(self, context: ssl.SSLContext) -> None:
        loop = asyncio.get_running_loop()
        try:
            transport = await loop.start_tls(self._transport, self, context, server_side=True)
        except OSError:
            transport = None
        if transport is None:
            self.abort()
        else:
            self._start_handler(transport)

    def _start_handler(self, transport: asyncio.BaseTransport) -> None:
        self._handler = self._connections.create_handler()
        self._handler.connection_made(transport)
        if self._early_data:
            self._handler.data_received(self._early_data)
            self._early_data = b""
