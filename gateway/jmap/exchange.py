"""The input and the output of one HTTP request, with limits on their size and duration."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from mailraft.gateway.common.spool import Spool
from mailraft.gateway.jmap.core.errors import HttpProblemError
from mailraft.gateway.jmap.core.values import encode_json
from mailraft.gateway.listeners.http import TimedHttpConnection
from mailraft.gateway.listeners.peer import RemoteClient
from mailraft.wire.limits import CHUNK_BYTES

STALL_TIMEOUT_S: Final = 60.0
RECEIVE_TIMEOUT_S: Final = 3_600.0
JSON_TYPE: Final = {"Content-Type": "application/json"}
# A download has a type that the client chooses and content that any sender chooses.
_FIELDS: Final = {
    "Cache-Control": "no-cache, no-store, must-revalidate",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'; sandbox",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Server": "mailraft",
    "Vary": "Origin",
    "X-Content-Type-Options": "nosniff",
}


class HttpExchange:
    """A request and its response."""

    def __init__(
        self, request: web.BaseRequest, connection: TimedHttpConnection, peer: RemoteClient
    ) -> None:
        self.request = request
        self.connection = connection
        self.peer = peer
        self.response = web.StreamResponse(headers=_FIELDS)

    async def receive(self, spool: Spool, max_bytes: int, too_large: HttpProblemError) -> None:
        """Read the body of the request into a spool."""
        request = self.request
        if request.headers.get("Content-Encoding", "identity").lower() != "identity":
            raise HttpProblemError(415, "the body must not be compressed")
        if (request.content_length or 0) > max_bytes:
            raise too_large
        if request.headers.get("Expect", "").lower() == "100-continue":
            await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        try:
            async with asyncio.timeout(RECEIVE_TIMEOUT_S):
                while not request.content.at_eof():
                    async with asyncio.timeout(STALL_TIMEOUT_S):
                        chunk = await request.content.readany()
                    if len(spool) + len(chunk) > max_bytes:
                        raise too_large
                    await spool.write(chunk)
        except TimeoutError:
            raise HttpProblemError(408, "the body has not arrived in time") from None
        except (web.RequestPayloadError, HttpProcessingError):
            raise HttpProblemError(400, "the body is malformed") from None

    async def begin(self, fields: Mapping[str, str], size_bytes: int | None = None) -> None:
        """Send the header of the response."""
        self.response.headers.update(fields)
        self.response.content_length = size_bytes
        async with asyncio.timeout(STALL_TIMEOUT_S):
            await self.response.prepare(self.request)

    async def write(self, data: bytes) -> None:
        """Send a part of the body. Raises OSError if the client has gone or does not read."""
        if self.request.method != "HEAD":
            async with asyncio.timeout(STALL_TIMEOUT_S):
                await self.response.write(data)

    async def send_json(self, value: object, fields: Mapping[str, str] = JSON_TYPE) -> None:
        """Send a small value."""
        await self.send(encode_json(value), fields)

    async def send(self, body: bytes, fields: Mapping[str, str]) -> None:
        """Send a small response."""
        await self.begin(fields, len(body))
        await self.write(body)

    async def send_spool(self, spool: Spool, fields: Mapping[str, str]) -> None:
        """Send a response from a spool, so that a slow client holds little memory."""
        await self.begin(fields, len(spool))
        for offset in range(0, len(spool), CHUNK_BYTES):
            await self.write(spool.read(offset, CHUNK_BYTES))


async def fill_spool(spool: Spool, content: bytes) -> None:
    """Write content in pieces, so that the spool does not copy all of it at once."""
    for offset in range(0, len(content), CHUNK_BYTES):
        await spool.write(content[offset : offset + CHUNK_BYTES])
