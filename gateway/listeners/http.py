"""An HTTP connection with the time limit that aiohttp lacks. This module needs aiohttp."""

from __future__ import annotations

import asyncio
import logging
from typing import Final, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

HEADER_FIELDS_MAX: Final = 64
FIELD_MAX_BYTES: Final = 8_190

log = logging.getLogger(__name__)
# aiohttp logs a malformed request with its offending line, which can contain a cookie or a token.
log.addFilter(
    lambda record: (
        not record.exc_info
        or not isinstance(record.exc_info[1], HttpProcessingError | web.RequestPayloadError)
    )
)


class TimedHttpConnection(web.RequestHandler):
    """An HTTP connection that is closed when its client is idle or slow between requests."""

    def __init__(
        self, server: web.Server, idle_timeout_s: float, field_max_bytes: int = FIELD_MAX_BYTES
    ) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            # A path can contain an account name or a one-time link.
            access_log=None,  # type: ignore[arg-type]
            logger=log,
            auto_decompress=False,
            max_headers=HEADER_FIELDS_MAX,
            max_field_size=field_max_bytes,
        )
        self.closed = asyncio.Event()
        # aiohttp forgets its transport while that still waits for the client to read.
        self._open_transport: asyncio.Transport | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._idle_timeout_s = idle_timeout_s
        self._stream_protocol: asyncio.BaseProtocol | None = None

    async def take_over(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a connection that was accepted as a stream, with the bytes that it has received."""
        if writer.is_closing() or reader.at_eof():
            raise ConnectionResetError
        reader.feed_eof()
        received = await reader.read()  # This does not wait, so no further bytes can arrive.
        self._stream_protocol = writer.transport.get_protocol()
        writer.transport.set_protocol(self)
        self.connection_made(writer.transport)
        if received:
            self.data_received(received)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._open_transport = cast(asyncio.Transport, transport)
        self.start_idle_timer()
        super().connection_made(transport)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._open_transport = None
        self.stop_idle_timer()
        self.closed.set()
        super().connection_lost(exc)
        if self._stream_protocol is not None:
            self._stream_protocol.connection_lost(None)

    def start_idle_timer(self) -> None:
        """Close the connection unless its next request arrives in time."""
        if self._open_transport is not None:
            self._idle_timer = asyncio.get_running_loop().call_later(
                self._idle_timeout_s, self.abort
            )

    def stop_idle_timer(self) -> None:
        """Keep the connection open while a request is served."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()

    def abort(self) -> None:
        """Close the connection without waiting for the client."""
        if self._open_transport is not None:
            self._open_transport.abort()
