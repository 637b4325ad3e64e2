"""Reads a connection in lines or chunks, with size limits and an idle timeout."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Final

from mailraft.common.pacing import Pacer

READ_BYTES: Final = 64 * 1024
# Before a connection is closed, further input is discarded for at most this time and this number of
# reads, so that the last reply reaches the peer.
LINGER_S, LINGER_READS = 1.0, 64
CLOSE_TIMEOUT_S: Final = 30.0  # A slow peer has this long to read the remaining output.
_END_OF_DATA: Final = b"\r\n.\r\n"


class ConnectionClosedError(Exception):
    """The peer has closed the connection, or the server has decided to close it."""


class IdleTimeoutError(ConnectionClosedError):
    """The peer has sent no data within the idle timeout."""


class LineTooLongError(Exception):
    """An input line exceeds the length limit. The next read returns the line that follows it."""


class ProtocolStream:
    """A buffered reader and writer for one connection of a line-based protocol.

    `idle_s` is how long the peer may send nothing, or leave output unread, before the connection
    counts as closed. `before_blocking` is called before a write waits for the peer.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        idle_s: float,
        before_blocking: Callable[[], None] = lambda: None,
    ) -> None:
        self._before_blocking = before_blocking
        self._reader, self._writer, self._idle_s = reader, writer, idle_s
        self._buffer = bytearray()
        self._is_skipping_line = False
        self._unsent = b""
        self._pacer = Pacer()

    async def read_line(self, max_bytes: int) -> bytes:
        """Read one line, and return it without its CRLF or LF.

        Raises LineTooLongError if the line exceeds `max_bytes`, and ConnectionClosedError if the
        connection ends.
        """
        while self._is_skipping_line:  # The rest of an overlong line is not a new line.
            end = self._buffer.find(b"\n")
            self._is_skipping_line = end < 0
            del self._buffer[: end + 1 or None]
            if self._is_skipping_line:
                await self._fill_buffer()
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            if searched > max_bytes + READ_BYTES:
                self._is_skipping_line = True
                raise LineTooLongError
            await self._fill_buffer()
        line = bytes(self._buffer[: end + 1])
        del self._buffer[: end + 1]
        if len(line) > max_bytes:
            raise LineTooLongError
        return line.rstrip(b"\r\n")

    def has_pending(self, pattern: re.Pattern[bytes]) -> bool:
        """Return whether the input that has been received but not read begins with a pattern."""
        return pattern.match(self._buffer) is not None

    async def read_exactly(self, count: int) -> bytes:
        """Read exactly `count` bytes. Raises ConnectionClosedError if the connection ends first."""
        while len(self._buffer) < count:
            await self._fill_buffer()
        data = bytes(self._buffer[:count])
        del self._buffer[:count]
        return data

    async def read_chunks(self, count: int) -> AsyncIterator[bytes]:
        """Yield the next `count` bytes in chunks as they arrive.

        Raises ConnectionClosedError if the connection ends first.
        """
        while count:
            if not self._buffer:
                await self._fill_buffer()
            chunk = bytes(self._buffer[:count])
            del self._buffer[:count]
            count -= len(chunk)
            yield chunk

    async def read_dot_terminated(self) -> AsyncIterator[bytes]:
        """Yield the content of an SMTP DATA command in chunks, with its dot-stuffing removed.

        Only CRLF ends a line, so a dot after a bare LF cannot end the data (RFC 5321 section
        4.1.1.4). Raises ConnectionClosedError if the connection ends first.
        """
        # The first line may begin with a dot, or be the terminator. This CRLF lets it match like
        # any other line, and is not part of the data.
        self._buffer[:0] = b"\r\n"
        start = 2
        while (end := self._buffer.find(_END_OF_DATA)) < 0:
            # The tail may be the beginning of the terminator, and a CRLF must stay with its dot.
            cut = max(len(self._buffer) - len(_END_OF_DATA), 0)
            if self._buffer.endswith(b"\r\n", 0, cut):
                cut -= 2
            elif self._buffer.endswith(b"\r", 0, cut):
                cut -= 1
            if cut:
                yield bytes(self._buffer[:cut]).replace(b"\r\n.", b"\r\n")[start:]
                del self._buffer[:cut]
                start = 0
            await self._fill_buffer()
        last = bytes(self._buffer[: end + 2])
        del self._buffer[: end + len(_END_OF_DATA)]
        yield last.replace(b"\r\n.", b"\r\n")[start:]

    async def _fill_buffer(self) -> None:
        """Wait for more input, and append it to the read buffer.

        Raises ConnectionClosedError if the connection ends or the idle timeout expires.
        """
        if self._unsent:
            await self.write(b"")
        try:
            async with asyncio.timeout(self._idle_s):
                received = await self._reader.read(READ_BYTES)
        except TimeoutError:
            raise IdleTimeoutError from None
        except ConnectionError as error:
            raise ConnectionClosedError from error
        if not received:
            raise ConnectionClosedError
        self._buffer += received
        if len(received) == READ_BYTES:  # The next read will probably not have to wait.
            await self._pacer.checkpoint(is_long=True)

    async def write(self, text: bytes) -> None:
        """Send bytes to the peer.

        Raises ConnectionClosedError if it has gone or has stopped reading.
        """
        if self._writer.is_closing():
            raise ConnectionClosedError
        self._writer.write(self._unsent + text)
        self._unsent = b""
        if not (self._writer.transport.get_write_buffer_size() or self._writer.is_closing()):
            return  # The socket has taken everything, so no timer is needed.
        self._before_blocking()
        try:
            async with asyncio.timeout(self._idle_s):
                await self._writer.drain()
        except (TimeoutError, ConnectionError) as error:
            raise ConnectionClosedError from error

    def write_later(self, text: bytes) -> None:
        """Send bytes together with the next write, or before the next wait for input."""
        self._unsent += text

    async def pause_for_tls(self) -> bool:
        """Stop reading until `start_tls`, and return whether all input so far has been consumed.

        If it has not, the caller must close the connection, because the remaining plaintext would
        be mistaken for data that TLS has protected.
        """
        self._writer.transport.pause_reading()  # type: ignore[attr-defined]  # all streams can
        return not self._buffer and not await has_buffered_data(self._reader)

    async def start_tls(self, context: ssl.SSLContext, timeout_s: float) -> None:
        """Perform the server's side of a TLS handshake. Raises OSError if it fails."""
        await self._writer.start_tls(context, ssl_handshake_timeout=timeout_s)


async def has_buffered_data(reader: asyncio.StreamReader) -> bool:
    """Return whether input is waiting in a reader, at the cost of consuming one byte of it."""
    try:
        async with asyncio.timeout(0):
            return bool(await reader.read(1))
    except TimeoutError:
        return False


async def close_gracefully(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Close a connection in such a way that the peer still receives the last reply.

    Closing a socket with unread input would send a TCP reset, so pending input is discarded first.
    """
    try:
        with suppress(OSError):  # This includes TimeoutError.
            if not writer.is_closing() and writer.can_write_eof():
                writer.write_eof()
                async with asyncio.timeout(LINGER_S):
                    for _ in range(LINGER_READS):
                        if not await reader.read(READ_BYTES):
                            break
        writer.close()
        with suppress(OSError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await writer.wait_closed()
    finally:
        writer.transport.abort()
