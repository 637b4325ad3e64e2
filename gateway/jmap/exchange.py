"""The input and the output of one HTTP request, with limits on their size and duration."""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from aiohttp import web
from aiohttp.http import HttpProcessingError

from mailraft.common.pacing import Pacer
from mailraft.gateway.common.spool import Spool
from mailraft.gateway.jmap.core.errors import HttpProblemError
from mailraft.gateway.jmap.core.values import encode_json
from mailraft.gateway.listeners.http import TimedHttpConnection
from mailraft.gateway.listeners.peer import RemoteClient
from mailraft.wire.limits import CHUNK_BYTES

STALL_TIMEOUT_S: Final = 60.0
RECEIVE_TIMEOUT_S: Final = 3_600.0
JSON_TYPE: Final = {"Content-Type": "application/json"}
_COMPRESSED_MIN_BYTES: Final = 1_024
_INLINE_MAX_BYTES: Final = 64 * 1024  # More is compressed in a thread.
_LARGE_CHUNK_BYTES: Final = 64 * 1024
_GZIP_WINDOW_BITS: Final = 16 + zlib.MAX_WBITS
_ACCEPTED_GZIP: Final = re.compile(r"gzip(?:;q=(?:1[.0]*|0\.0*[1-9][0-9]*))?")
_BYTE_RANGE: Final = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})", re.IGNORECASE)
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
        self._pacer = Pacer()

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
                    if len(chunk) >= _LARGE_CHUNK_BYTES:
                        await self._pacer.checkpoint(is_long=True)
        except TimeoutError:
            raise HttpProblemError(408, "the body has not arrived in time") from None
        except web.RequestPayloadError, HttpProcessingError:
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
            if len(data) >= _LARGE_CHUNK_BYTES:  # A write yields only if the client is slow.
                await self._pacer.checkpoint(is_long=True)

    async def send_json(self, value: object, fields: Mapping[str, str] = JSON_TYPE) -> None:
        """Send a small value."""
        await self.send(encode_json(value), fields)

    async def send(self, body: bytes, fields: Mapping[str, str]) -> None:
        """Send a small response."""
        await self.begin(fields, len(body))
        await self.write(body)

    async def send_api_response(self, chunks: Iterable[bytes], size_bytes: int) -> None:
        """Send JSON, with gzip if the client accepts that."""
        codings = self.request.headers.get("Accept-Encoding", "").lower().replace(" ", "")
        accepts_gzip = any(map(_ACCEPTED_GZIP.fullmatch, codings.split(",")))
        self.response.headers.add("Vary", "Accept-Encoding")
        if size_bytes < _COMPRESSED_MIN_BYTES or not accepts_gzip:
            await self.begin(JSON_TYPE, size_bytes)
            for chunk in chunks:
                await self.write(chunk)
            return
        await self.begin({**JSON_TYPE, "Content-Encoding": "gzip"})
        compressor = zlib.compressobj(zlib.Z_BEST_SPEED, wbits=_GZIP_WINDOW_BITS)
        for chunk in chunks:
            if len(chunk) > _INLINE_MAX_BYTES:
                await self.write(await asyncio.to_thread(compressor.compress, chunk))
            else:
                await self.write(compressor.compress(chunk))
        await self.write(compressor.flush())

    def select_range(self, size_bytes: int, etag: str) -> range | None:
        """Return the offsets that the client requests, or None for all (RFC 9110 section 14).

        A server may ignore the field Range, which this does for several ranges and invalid ones.
        """
        fields = self.request.headers
        match = _BYTE_RANGE.fullmatch(fields.get("Range", ""))
        if match is None or self.request.method != "GET" or fields.get("If-Range", etag) != etag:
            return None
        first, last = match.groups()
        if not size_bytes or not (first or last) or (first and last and int(last) < int(first)):
            return None
        if first:
            offsets = range(size_bytes)[int(first) : int(last) + 1 if last else None]
        else:
            offsets = range(max(0, size_bytes - int(last)), size_bytes)
        if not offsets:
            self.response.headers["Content-Range"] = f"bytes */{size_bytes}"
            raise HttpProblemError(416, "the range is beyond the end of the blob")
        return offsets

    async def begin_range(
        self, fields: Mapping[str, str], offsets: range | None, size_bytes: int | None
    ) -> None:
        """Send the header of the response for a result of `select_range`."""
        if offsets is None:
            await self.begin(fields, size_bytes)
            return
        self.response.set_status(206)
        content_range = f"bytes {offsets.start}-{offsets.stop - 1}/{size_bytes}"
        await self.begin({**fields, "Content-Range": content_range}, len(offsets))


def read_spool(spool: Spool, offsets: range | None = None) -> Iterator[bytes]:
    """Yield a spool or a range of it in pieces, so that a slow client holds little memory."""
    offsets = offsets or range(len(spool))
    for offset in offsets[::CHUNK_BYTES]:
        yield spool.read(offset, min(CHUNK_BYTES, offsets.stop - offset))


async def fill_spool(spool: Spool, content: bytes) -> None:
    """Write content in pieces, so that the spool does not copy all of it at once."""
    for offset in range(0, len(content), CHUNK_BYTES):
        await spool.write(content[offset : offset + CHUNK_BYTES])
