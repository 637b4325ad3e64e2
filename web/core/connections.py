"""Accepts HTTP connections, and limits their number and duration, which aiohttp does not do."""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import ExitStack, suppress
from typing import Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

from mailraft.gateway.auth.throttle import get_network
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.listeners.sockets import BACKLOG
from mailraft.web.core.metrics import WebMetrics
from mailraft.web.core.options import WebOptions
from mailraft.web.core.peers import is_trusted_proxy

CONNECTIONS_PER_NETWORK_MAX: Final = 100
HEADER_FIELDS_MAX: Final = 64
# Within this time, a client must read the previous response and send a complete request header.
IDLE_TIMEOUT_S: Final = 30.0
HANDSHAKE_TIMEOUT_S: Final = 10.0
_ACCEPT_RETRY_S: Final = 1.0

log = logging.getLogger(__name__)
# aiohttp logs a malformed request with its offending line, which can contain a cookie or a token.
log.addFilter(
    lambda record: (
        not record.exc_info
        or not isinstance(record.exc_info[1], HttpProcessingError | web.RequestPayloadError)
    )
)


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
        except (BlockingIOError, ConnectionError):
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
            connection, tls = TimedHttpConnection(self._server), self._options.tls
            cleanup.callback(connection.abort)
            await self._loop.connect_accepted_socket(
                lambda: connection,
                accepted,
                ssl=tls.context if tls else None,
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S if tls else None,
            )
            await connection.closed.wait()


class TimedHttpConnection(web.RequestHandler):
    """An HTTP connection that is closed when its client is idle or slow between requests."""

    def __init__(self, server: web.Server) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            # A path can contain an account name or a one-time link.
            access_log=None,  # type: ignore[arg-type]
            logger=log,
            auto_decompress=False,
            max_headers=HEADER_FIELDS_MAX,
        )
        self.closed = asyncio.Event()
        # aiohttp forgets its transport while that still waits for the client to read.
        self._open_transport: asyncio.Transport | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._open_transport = cast(asyncio.Transport, transport)
        self.start_idle_timer()
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._open_transport = None
        self.stop_idle_timer()
        self.closed.set()
        super().connection_lost(exc)

    def start_idle_timer(self) -> None:
        """Close the connection unless its next request arrives in time."""
        if self._open_transport is not None:
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self.abort)

    def stop_idle_timer(self) -> None:
        """Keep the connection open while a request is served."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def abort(self) -> None:
        """Close the connection without waiting for the client."""
        if self._open_transport is not None:
            # Python 3.11 raises this error if a TLS transport has been closed twice.
            with suppress(AttributeError):
                self._open_transport.abort()


def _bind(host: str, port: int) -> socket.socket:
    """Return a listening socket. `[::]` means all addresses, also on a host without IPv6."""
    is_dual = host == "[::]" and socket.has_dualstack_ipv6()
    host = "" if host == "[::]" else host.strip("[]")
    family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
    return socket.create_server(
        (host, port), family=family, backlog=BACKLOG, dualstack_ipv6=is_dual
    )
