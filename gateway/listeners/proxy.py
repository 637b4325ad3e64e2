"""Admits the connections of a listener that stands behind a load balancer.

The source address decides how a connection is read, so the gateway never guesses whether a header
is present. A connection from a trusted network must begin with a PROXY header. Any other
connection comes directly from a client, and is closed if it begins with one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from socket import MSG_PEEK, socket
from typing import Final

from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.listeners.peer import RemoteClient, set_proxied_peer
from mailraft.gateway.listeners.proxy_header import (
    V1_MAX_BYTES,
    ProxyHeaderError,
    count_missing_bytes,
    parse_header,
    starts_with_header,
)
from mailraft.gateway.listeners.sockets import ConnectionHandler

log = logging.getLogger(__name__)

HEADER_TIMEOUT_S: Final = 10.0
_UNTRUSTED: Final = "the address is not in proxy_protocol_networks"


@dataclass(frozen=True, slots=True)
class ProxyPolicy:
    """The networks of the trusted load balancers, and the listeners that they connect to."""

    networks: Sequence[IPv4Network | IPv6Network] = ()
    listeners: Collection[str] = ()

    def applies_to(self, listener: str, address: str) -> bool:
        """Return whether a listener accepts PROXY headers. One on a Unix socket never does."""
        return bool(self.networks) and listener in self.listeners and not address.startswith("/")

    def trusts(self, address: str) -> bool:
        """Return whether an IP address belongs to a load balancer."""
        parsed = ip_address(address)
        return any(parsed in network for network in self.networks)


class SocketHandover(asyncio.Protocol):
    """Takes the socket of a new connection from its transport before any byte has been read.

    A transport reads ahead, and asyncio cannot start TLS with bytes that it has already read.
    """

    def __init__(self, receive: Callable[[socket], None]) -> None:
        self._receive = receive

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        try:
            connection = transport.get_extra_info("socket").dup()
        except OSError as error:
            log.warning("cannot accept a connection: %s", error)
        else:
            connection.setblocking(False)
            self._receive(connection)
        finally:
            transport.close()


class ProxyAdmission:
    """Applies a ProxyPolicy to the new connections of the listener `name`."""

    def __init__(
        self, name: str, policy: ProxyPolicy, handle: ConnectionHandler, metrics: GatewayMetrics
    ) -> None:
        self._name, self._policy, self._handle, self._metrics = name, policy, handle, metrics

    async def admit(self, connection: socket, implicit_tls: bool) -> asyncio.Protocol | None:
        """Read the PROXY header if one is due, and return the protocol that serves the rest.

        Return None if the connection has to be closed. Raises OSError if it has failed, or if a
        direct client does not begin its TLS handshake in time.
        """
        address, port = connection.getpeername()[:2]
        if self._policy.trusts(address):
            try:
                header = await _read_header(connection)
                client = parse_header(header) or RemoteClient(address, port, proxied=True)
            except ProxyHeaderError as error:
                self._report_refusal(address, "invalid", str(error))
                return None
            return self._create_proxied_protocol(client)

        def refuse() -> None:
            self._report_refusal(address, "untrusted", _UNTRUSTED)

        if not implicit_tls:
            return _DirectProtocol(self._handle, refuse)
        if starts_with_header(await _peek(connection)):
            refuse()
            return None
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), self._handle)

    def _create_proxied_protocol(self, client: RemoteClient) -> asyncio.Protocol:
        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            set_proxied_peer(writer, client)
            await self._handle(reader, writer)

        return asyncio.StreamReaderProtocol(asyncio.StreamReader(), handle)

    def _report_refusal(self, address: str, reason: str, cause: str) -> None:
        self._metrics.proxy_refusals.labels(self._name, reason).inc()
        fields = {"listener": self._name, "peer": address, "reason": cause}
        log.warning("PROXY header refused", extra=fields)


class _DirectProtocol(asyncio.StreamReaderProtocol):
    """Serves a client that is not a load balancer, unless its first bytes are a PROXY header.

    The server speaks first in all mail protocols, so the greeting cannot wait for those bytes.
    """

    def __init__(self, handle: ConnectionHandler, refuse: Callable[[], None]) -> None:
        super().__init__(asyncio.StreamReader(), handle)
        self._refuse = refuse
        self._unchecked: asyncio.BaseTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._unchecked = transport
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        transport, self._unchecked = self._unchecked, None
        if transport is not None and starts_with_header(data):
            self._refuse()
            transport.close()
        else:
            super().data_received(data)


async def _read_header(connection: socket) -> bytes:
    """Read a PROXY header and not one byte more. Raises ProxyHeaderError or OSError."""
    loop, header = asyncio.get_running_loop(), b""
    try:
        async with asyncio.timeout(HEADER_TIMEOUT_S):
            while missing := count_missing_bytes(header):
                if received := await loop.sock_recv(connection, missing):
                    header += received
                elif header:
                    raise ProxyHeaderError("the connection was closed within the header")
                else:  # A health check that only connects is not worth a log line.
                    raise ConnectionAbortedError
    except TimeoutError:
        raise ProxyHeaderError(f"no complete header within {HEADER_TIMEOUT_S:g} s") from None
    return header


async def _peek(connection: socket) -> bytes:
    """Return the first bytes of a connection without consuming them. Raises OSError."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), readable.set)
    try:
        async with asyncio.timeout(HEADER_TIMEOUT_S):
            await readable.wait()
    finally:
        loop.remove_reader(connection.fileno())
    return connection.recv(V1_MAX_BYTES, MSG_PEEK)
