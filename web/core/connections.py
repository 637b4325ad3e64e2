"""Accepts HTTP connections, and limits their number and duration, which aiohttp does not do."""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import ExitStack, suppress
from typing import Final

from aiohttp import web

from mailraft.gateway.auth.throttle import get_network
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.listeners.forwarded import is_trusted_proxy
from mailraft.gateway.listeners.http import TimedHttpConnection
from mailraft.gateway.listeners.sockets import BACKLOG
from mailraft.web.core.metrics import WebMetrics
from mailraft.web.core.options import WebOptions

CONNECTIONS_PER_NETWORK_MAX: Final = 100
# Within this time, a client must read the previous response and send a complete request header.
IDLE_TIMEOUT_S: Final = 30.0
HANDSHAKE_TIMEOUT_S: Final = 10.0
_ACCEPT_RETRY_S: Final = 1.0

log = logging.getLogger(__name__)


class HttpListener:
    """Listens for an aiohttp server on `address`. The constructor raises OSError.

    It accepts the sockets itself, because asyncio reports a TLS connection only after its
    handshake, so the limits would not apply to clients that never complete one.
    """

    def __init__(self, server: web.Server, options: WebOptions, metrics: WebMetrics) -> None:
        self._server, self._options, self._metrics = server, options, metrics
        self._total = ConnectionLimit(options.connections_max, "connections", ConnectionError)
        self._by_network = ConnectionLimit(
            CONNECTIONS_PER_NETWORK_MAX, "connections", ConnectionError
        )
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        host, _, port = options.listen_address.rpartition(":")
        self._socket = _bind(host, int(port))
        self._socket.setblocking(False)
        self.address = f"{host}:{self._socket.getsockname()[1]}"
        self._start_accepting()

    async def close(self, grace_s: float) -> None:
        """Stop accepting connections, and give the running requests `grace_s` seconds to finish."""
        self._loop.remove_reader(self._socket.fileno())
        self._socket.close()
        await asyncio.sleep(0)  # A task that is cancelled before it starts would leak its socket.
        self._server.pre_shutdown()
        # aiohttp waits twice for this time, and takes 0 to mean without a limit.
        await self._server.shutdown(max(grace_s / 2, 0.01))
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start_accepting(self) -> None:
        if self._socket.fileno() >= 0:
            self._loop.add_reader(self._socket.fileno(), self._accept)

    def _accept(self) -> None:
        try:
            accepted, address = self._socket.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError as error:  # The process has run out of file descriptors or memory.
            log.warning("cannot accept a connection: %s", error.strerror)
            self._loop.remove_reader(self._socket.fileno())
            self._loop.call_later(_ACCEPT_RETRY_S, self._start_accepting)
            return
        task = self._loop.create_task(self._serve(accepted, address[0]))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, accepted: socket.socket, peer: str) -> None:
        with ExitStack() as cleanup, suppress(OSError):
            try:
                cleanup.enter_context(self._total.acquire(None))
                if not is_trusted_proxy(peer, self._options.trusted_proxies):
                    cleanup.enter_context(self._by_network.acquire(get_network(peer)))
            except ConnectionError:
                self._metrics.refused.inc()
                accepted.close()
                return
            cleanup.enter_context(self._metrics.connections.track_inprogress())
            connection = TimedHttpConnection(self._server, IDLE_TIMEOUT_S)
            tls = self._options.tls
            cleanup.callback(connection.abort)
            await self._loop.connect_accepted_socket(
                lambda: connection,
                accepted,
                ssl=tls.context if tls else None,
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if tls else None,
            )
            await connection.closed.wait()


def _bind(host: str, port: int) -> socket.socket:
    """Return a listening socket. `[::]` means all addresses, also on a host without IPv6."""
    is_dual = host == "[::]" and socket.has_dualstack_ipv6()
    host = "" if host == "[::]" else host.strip("[]")
    family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
    return socket.create_server(
        (host, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_dual
    )
