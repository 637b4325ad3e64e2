"""Helpers that send protocol-violating bytes to a port of a test server, with or without TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from mailraft.cluster.control.topology.addresses import split_address

# A server that is silent for this long has read the bytes and is waiting for more.
RESPONSE_TIMEOUT_S = 0.5
# The metrics port handles no more connections than this at a time.
CONNECTIONS_MAX = 32
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_EMPTY_SETTINGS = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"
_FRAME_TYPES = range(10)  # These are DATA to CONTINUATION (RFC 9113 section 6).


def create_tls_context(certs: Path, name: str) -> ssl.SSLContext:
    """Return a client TLS context with a certificate that the cluster trusts."""
    context = ssl.create_default_context(cafile=str(certs / "ca.pem"))
    context.load_cert_chain(certs / f"{name}.pem", certs / f"{name}.key")
    context.set_alpn_protocols(["h2"])
    return context


def wrap_in_http2(payload: bytes) -> list[bytes]:
    """Return valid HTTP/2 connection starts, each followed by the payload as one type of frame."""
    preamble = HTTP2_PREFACE + _EMPTY_SETTINGS
    return [
        preamble + len(payload).to_bytes(3) + bytes([kind, 0]) + stream.to_bytes(4) + payload
        for kind in _FRAME_TYPES
        for stream in (0, 1)
    ]


def build_incomplete_calls(path: str, calls: int, message_bytes: int, sent_bytes: int) -> bytes:
    """Return the bytes of a connection that starts gRPC calls and sends only part of each
    request.
    """
    headers = {
        ":method": "POST",
        ":scheme": "https",
        ":path": path,
        ":authority": "mailraft",
        "te": "trailers",
        "content-type": "application/grpc",
    }
    block = b"".join(  # These are uncompressed literals (RFC 7541 section 6.2.2).
        b"\0" + bytes((len(name),)) + name.encode() + bytes((len(value),)) + value.encode()
        for name, value in headers.items()
    )
    head = b"\0" + message_bytes.to_bytes(4) + b"x" * sent_bytes
    data = HTTP2_PREFACE + _EMPTY_SETTINGS
    for number in range(calls):
        stream = (2 * number + 1).to_bytes(4)
        data += len(block).to_bytes(3) + b"\x01\x04" + stream + block
        data += len(head).to_bytes(3) + b"\x00\x00" + stream + head
    return data


def wrap_in_http1(payload: bytes) -> list[bytes]:
    """Return HTTP/1.1 requests that have the payload as their body, as a header and as their
    path.
    """
    line = payload.replace(b"\r", b" ").replace(b"\n", b" ")
    size = b"Content-Length: %d" % len(payload)
    return [
        b"POST /metrics HTTP/1.1\r\n" + size + b"\r\n\r\n" + payload,
        b"GET /metrics HTTP/1.1\r\nCookie: " + line + b"\r\n" + size + b"\r\n\r\n" + payload,
        b"GET /" + line + b" HTTP/1.1\r\n\r\n",
    ]


async def send_raw(
    address: str, pieces: Sequence[bytes], tls: ssl.SSLContext | None = None
) -> None:
    """Send each byte string on its own connection.

    Raise OSError if a connection cannot be opened.
    """
    for begin in range(0, len(pieces), CONNECTIONS_MAX):
        batch = pieces[begin : begin + CONNECTIONS_MAX]
        await asyncio.gather(*(_send_one(address, piece, tls) for piece in batch))


async def _send_one(address: str, piece: bytes, tls: ssl.SSLContext | None) -> None:
    host, port = split_address(address)
    name = "mailraft" if tls is not None else None
    reader, writer = await asyncio.open_connection(host, port, ssl=tls, server_hostname=name)
    # A response or a disconnect shows that the server has processed the bytes.
    with suppress(OSError, TimeoutError):
        writer.write(piece)
        await writer.drain()
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            while await reader.read(4096):
                pass
    writer.transport.abort()
