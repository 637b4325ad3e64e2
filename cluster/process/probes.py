"""The monitoring endpoint of a process: /metrics (Prometheus), /livez and /readyz.

It exposes no mail data. It uses plain HTTP on loopback addresses. On other addresses it uses HTTPS
and requires a client certificate from the cluster's authority. A kubelet has no such certificate,
so an endpoint without /metrics uses plain HTTP on every address.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from mailraft.cluster.control.topology.addresses import is_loopback, split_address
from mailraft.v1.cluster_pb2 import Revocation
from mailraft.wire import errors
from mailraft.wire.credentials import AnyCredentials, Credentials, InsecureAddressError
from mailraft.wire.server.revocation import RevocationList, parse_certificate
from mailraft.wire.tls_contexts import ReloadingContext, get_peer_certificate

REQUEST_MAX_BYTES = 8 * 1024
REQUEST_DEADLINE_S = 5.0
CONNECTIONS_MAX = 32
# Metrics matter most while the cluster is down, so the last known list applies after this time.
REVOCATIONS_TIMEOUT_S = 0.5
TEXT = "text/plain; charset=utf-8"


# Readiness checks by name: "" if a check passes, otherwise the reason for its failure.
ReadinessChecks = Mapping[str, str]


class ProbeServer:
    """An HTTP server for /metrics, /livez and /readyz that handles one request per connection.

    The process is ready if all checks pass. /readyz?verbose lists the checks. A certificate to
    which a result of `fetch_revocations` applies cannot read the metrics.
    """

    def __init__(
        self,
        checks: Callable[[], ReadinessChecks],
        *,
        serves_metrics: bool = True,
        fetch_revocations: Callable[[], Awaitable[Iterable[Revocation]]] | None = None,
    ) -> None:
        self._fetch_revocations = fetch_revocations
        self._revoked = RevocationList()
        self._checks = checks
        self._serves_metrics = serves_metrics
        self._server: asyncio.Server | None = None
        self._connections: list[asyncio.StreamWriter] = []  # The oldest comes first.

    async def start(self, address: str, credentials: AnyCredentials) -> None:
        """Start listening on the address.

        Raises OSError if the port is in use, or InsecureAddressError if a non-loopback address
        would serve metrics without TLS.
        """
        host, port = split_address(address)
        tls_context = None
        if self._serves_metrics and not is_loopback(address):
            if not isinstance(credentials, Credentials):
                raise InsecureAddressError(f"{address} is not a loopback address: use TLS")
            tls_context = _create_reloading_context(credentials)
        self._server = await asyncio.start_server(
            self._serve,
            None if host == "::" else host,  # asyncio would accept only IPv6 on "::".
            port,
            limit=REQUEST_MAX_BYTES,
            ssl=tls_context,
            ssl_handshake_timeout=REQUEST_DEADLINE_S if tls_context else None,
        )

    @property
    def port(self) -> int:
        """The port that the server listens on, which is useful if port 0 was requested."""
        assert self._server is not None
        port: int = self._server.sockets[0].getsockname()[1]
        return port

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            # Otherwise, idle connections could fail a liveness probe and so restart the process.
            self._connections.pop(0).transport.abort()
        self._connections.append(writer)
        try:
            async with asyncio.timeout(REQUEST_DEADLINE_S):
                head = await reader.readuntil(b"\r\n\r\n")
                refusal = await self._find_refusal(head, writer)
                if not writer.is_closing():
                    writer.write(refusal or self._handle_request(head))
                    await writer.drain()
        except OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            pass  # The client disconnected or does not speak HTTP.
        finally:
            if writer in self._connections:
                self._connections.remove(writer)
            writer.close()

    async def _find_refusal(self, head: bytes, writer: asyncio.StreamWriter) -> bytes:
        """Return the response for a revoked certificate, or b"" if the request is allowed."""
        if self._fetch_revocations is None or writer.get_extra_info("ssl_object") is None:
            return b""
        # A liveness probe must not depend on other processes.
        if head.partition(b" ")[2].startswith(b"/metrics"):
            with suppress(errors.MailraftError, TimeoutError):
                async with asyncio.timeout(REVOCATIONS_TIMEOUT_S):
                    self._revoked.update(await self._fetch_revocations())
        try:
            self._revoked.check(parse_certificate(get_peer_certificate(writer.transport)))
        except errors.UnauthenticatedError as error:
            return _build_response("403 Forbidden", f"{error.message}\n".encode())
        return b""

    def _handle_request(self, head: bytes) -> bytes:
        method, _, rest = head.partition(b" ")
        path, _, query = rest.partition(b" ")[0].partition(b"?")
        if method not in (b"GET", b"HEAD"):
            return _build_response("405 Method Not Allowed", b"only GET and HEAD are supported\n")
        match path:
            case b"/metrics" if self._serves_metrics:
                return _build_response("200 OK", generate_latest(), CONTENT_TYPE_LATEST)
            case b"/livez":
                return _build_response("200 OK", b"alive\n")
            case b"/readyz":
                return _build_readiness_response(self._checks(), verbose=query == b"verbose")
            case _:
                metrics = b"/metrics, " if self._serves_metrics else b""
                return _build_response("404 Not Found", metrics + b"/livez, /readyz\n")


def _create_reloading_context(credentials: Credentials) -> ssl.SSLContext:
    """Create a mutual TLS context that reloads the certificate files when they change.

    The files are checked on each connection. While they are only partly replaced, the previous
    certificates stay in use.
    """
    contexts = ReloadingContext(credentials, server_side=True)

    def select_context(session: ssl.SSLObject, _name: str | None, _first: ssl.SSLContext) -> None:
        session.context = contexts.get()

    first = contexts.get()
    first.sni_callback = select_context
    return first


def _build_readiness_response(checks: ReadinessChecks, *, verbose: bool) -> bytes:
    ready = not any(checks.values())
    lines = [f"{name}: {reason or 'ok'}" for name, reason in checks.items()] if verbose else []
    lines.append("ready" if ready else "not ready")
    status = "200 OK" if ready else "503 Service Unavailable"
    return _build_response(status, "".join(f"{line}\n" for line in lines).encode())


def _build_response(status: str, body: bytes, content_type: str = TEXT) -> bytes:
    head = (
        f"HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\n"
        f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n"
    )
    return head.encode() + body
