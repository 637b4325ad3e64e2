"""Reads a connection line by line or in pieces, with a bound and a deadline for each."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

READ_BYTES: Final = 64 * 1024
# For a last word to arrive: so long, and so much of what still comes is thrown away.
LINGER_S, LINGER_READS = 1.0, 64
CLOSE_S: Final = 30.0  # for a slow reader to take what is left
_END_OF_DATA: Final = b"\r\n.\r\n"


class ClosedError(Exception):
    """The other side went away, or has to."""


class SilentError(ClosedError):
    """The other side said nothing for too long."""


class TooLongError(Exception):
    """A line exceeds the limit. The next call returns the line after it."""


class Stream:
    """One connection. idle_s: how long the other side may be silent, or read nothing."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, idle_s: float
    ) -> None:
        self._reader, self._writer, self._idle_s = reader, writer, idle_s
        self._read = bytearray()
        self._in_long_line = False

    async def line(self, max_bytes: int) -> bytes:
        """Without its end, CRLF or LF. Raises ClosedError, TooLongError."""
        while self._in_long_line:  # its remainder must not be taken for a line of its own
            end = self._read.find(b"\n")
            self._in_long_line = end < 0
            del self._read[: end + 1 or None]
            if self._in_long_line:
                await self.more()
        searched = 0
        while (end := self._read.find(b"\n", searched)) < 0:
            searched = len(self._read)
            if searched > max_bytes + READ_BYTES:
                self._in_long_line = True
                raise TooLongError
            await self.more()
        found = bytes(self._read[: end + 1])
        del self._read[: end + 1]
        if len(found) > max_bytes:
            raise TooLongError
        return found.rstrip(b"\r\n")

    async def exactly(self, count: int) -> bytes:
        """Raises ClosedError."""
        while len(self._read) < count:
            await self.more()
        found = bytes(self._read[:count])
        del self._read[:count]
        return found

    async def chunks(self, count: int) -> AsyncIterator[bytes]:
        """Yield the next `count` bytes as they arrive. Raises ClosedError."""
        while count:
            if not self._read:
                await self.more()
            chunk = bytes(self._read[:count])
            del self._read[:count]
            count -= len(chunk)
            yield chunk

    async def dot_terminated(self) -> AsyncIterator[bytes]:
        """Yield the data of SMTP's DATA command without its dot-stuffing. Raises ClosedError.

        Only CRLF ends a line, so a dot after a bare LF cannot end the data (RFC 5321, 4.1.1.4).
        """
        # The first line may begin with a dot, or be the last. This CRLF is not part of the data.
        self._read[:0] = b"\r\n"
        start = 2
        while (end := self._read.find(_END_OF_DATA)) < 0:
            # The tail may be the beginning of the terminator, and a CRLF must stay with its dot.
            cut = max(len(self._read) - len(_END_OF_DATA), 0)
            if self._read.endswith(b"\r\n", 0, cut):
                cut -= 2
            elif self._read.endswith(b"\r", 0, cut):
                cut -= 1
            if cut:
                yield bytes(self._read[:cut]).replace(b"\r\n.", b"\r\n")[start:]
                del self._read[:cut]
                start = 0
            await self.more()
        last = bytes(self._read[: end + 2])
        del self._read[: end + len(_END_OF_DATA)]
        yield last.replace(b"\r\n.", b"\r\n")[start:]

    async def more(self) -> None:
        """Wait for anything. Raises ClosedError."""
        try:
            async with asyncio.timeout(self._idle_s):
                some = await self._reader.read(READ_BYTES)
        except TimeoutError:
            raise SilentError from None
        except ConnectionError as error:
            raise ClosedError from error
        if not some:
            raise ClosedError
        self._read += some

    async def write(self, text: bytes) -> None:
        """Raises ClosedError where nobody reads it."""
        if self._writer.is_closing():
            raise ClosedError
        self._writer.write(text)
        try:
            async with asyncio.timeout(self._idle_s):
                await self._writer.drain()
        except (TimeoutError, ConnectionError) as error:
            raise ClosedError from error


async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Closes a connection so that its last line arrives: one with unread bytes would be reset."""
    try:
        with suppress(OSError):  # a time-out too
            if not writer.is_closing() and writer.can_write_eof():
                writer.write_eof()
                async with asyncio.timeout(LINGER_S):
                    for _ in range(LINGER_READS):
                        if not await reader.read(READ_BYTES):
                            break
        writer.close()
        with suppress(OSError):
            async with asyncio.timeout(CLOSE_S):
                await writer.wait_closed()
    finally:
        writer.transport.abort()
