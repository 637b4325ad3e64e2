"""Reads complete commands from a connection: lines and their literals, within limits."""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Awaitable, Callable, Iterator

from mailraft.common.pacing import Pacer
from mailraft.gateway.common.spool import Spool, SpoolFullError
from mailraft.gateway.imap.grammar.scanner import TAG, Piece
from mailraft.gateway.mailboxes.imap_errors import BadError, ByeError, ImapError, NoError
from mailraft.wire import limits

# A rejected command is read to its end so that the connection survives. Beyond this size that is
# not worth the traffic, and RFC 7888 section 4 allows BYE.
DISCARD_MAX_BYTES = 1024 * 1024 * 1024
_READ_BYTES = 64 * 1024
# This much is kept of each end of an overlong line, because the ends hold the tag and the size of a
# literal.
_EDGE_BYTES = 256
# Each literal counts this much against the line limit, so that the number of empty literals is
# limited too.
_LITERAL_COST_BYTES = 16
_LITERAL = re.compile(rb"\{(\d{1,100})(\+?)\}\Z")
_APPEND = re.compile(rb"[^ ]+ +(?:UID +)?(?:APPEND|REPLACE) ", re.IGNORECASE)


class CommandTooLargeError(ImapError):
    """A command was rejected because a line or a literal exceeded a limit.

    The reader has consumed the rest of the command, so the connection stays usable.
    """

    def __init__(self, tag: str, cause: ImapError) -> None:
        super().__init__(cause.text, cause.code)
        self.tag, self.status = tag, cause.status


class CommandReader:
    """Reads IMAP commands from a stream.

    The reader has its own buffer, so that a cancelled wait loses no data.
    """

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        self._buffer = bytearray()
        self._inflate: zlib._Decompress | None = None
        self._idle_s: float | None = None
        self._pacer = Pacer()
        self.command_line = b""  # This is the last command's first line, if more input followed.

    def decompress(self) -> None:
        """Decompress all further input with DEFLATE (RFC 4978)."""
        self._inflate = zlib.decompressobj(wbits=-zlib.MAX_WBITS)

    @property
    def pending(self) -> bool:
        """Whether the buffer holds input that has not been consumed yet."""
        return bool(self._buffer)

    def peek_lines(self) -> Iterator[bytes]:
        """Yield the complete lines in the buffer without their endings, and do not consume them."""
        start = 0
        while (end := self._buffer.find(b"\n", start)) >= 0:
            yield bytes(self._buffer[start:end]).removesuffix(b"\r")
            start = end + 1

    def skip_line(self) -> None:
        """Consume the first line that `peek_lines` yields."""
        del self._buffer[: self._buffer.index(b"\n") + 1]

    async def _fill(self) -> None:
        if self._inflate is not None:
            # Highly compressed input yields many buffers without a wait for the socket.
            await self._pacer.checkpoint()
            if self._inflate_into_buffer(self._inflate, self._inflate.unconsumed_tail):
                return
        async with asyncio.timeout(self._idle_s):
            data = await self._stream.read(_READ_BYTES)
        if not data:
            raise EOFError
        if self._inflate is None:
            self._buffer += data
        else:
            self._inflate_into_buffer(self._inflate, self._inflate.unconsumed_tail + data)
        if len(data) == _READ_BYTES:  # The next read will probably not have to wait.
            await self._pacer.checkpoint(is_long=True)

    def _inflate_into_buffer(self, inflate: zlib._Decompress, data: bytes) -> bool:
        """Decompress data into the buffer, and return whether that produced any output.

        zlib may still hold output when no input is left.
        """
        try:
            inflated = inflate.decompress(data, _READ_BYTES)
        except zlib.error:
            raise ByeError("Invalid compressed data") from None
        if inflate.eof:
            raise EOFError
        self._buffer += inflated
        return bool(inflated)

    async def wait_for_input(self) -> None:
        """Wait until the buffer holds input from the client."""
        while not self._buffer:
            await self._fill()

    async def read_line(self, max_bytes: int) -> bytes:
        """Return a line without its ending.

        A longer line is discarded and raises BadError. The end of the input raises EOFError.
        """
        read_line, too_long = await self._read_bounded_line(max_bytes)
        if too_long:
            raise _make_line_too_long_error(max_bytes)
        return read_line

    async def _read_bounded_line(self, max_bytes: int) -> tuple[bytes, bool]:
        """Read a line, and return it with whether it exceeds max_bytes.

        The middle of an overlong line may have been discarded.
        """
        searched = discarded = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            if len(self._buffer) > max(max_bytes + 1, 2 * _EDGE_BYTES):
                discarded += len(self._buffer) - 2 * _EDGE_BYTES
                del self._buffer[_EDGE_BYTES:-_EDGE_BYTES]
                if discarded > DISCARD_MAX_BYTES:
                    raise ByeError("Line is too long", "TOOBIG")
            searched = len(self._buffer)
            await self._fill()
        read_line = bytes(self._buffer[:end]).removesuffix(b"\r")
        del self._buffer[: end + 1]
        return read_line, bool(discarded) or len(read_line) > max_bytes

    async def _read_chunk(self, max_bytes: int) -> bytes:
        await self.wait_for_input()
        chunk = bytes(self._buffer[:max_bytes])
        del self._buffer[:max_bytes]
        return chunk

    async def _discard(self, size_bytes: int) -> None:
        while size_bytes:
            size_bytes -= len(await self._read_chunk(size_bytes))

    async def _read_literal(self, size_bytes: int, spool: Spool | None) -> Piece:
        """Read a literal into the spool, or into memory if there is no spool.

        The entire literal is consumed, even if the spool raises SpoolFullError.
        """
        start = 0 if spool is None else len(spool)
        data = bytearray()
        while size_bytes:
            chunk = await self._read_chunk(size_bytes)
            size_bytes -= len(chunk)
            if spool is None:
                data += chunk
                continue
            try:
                await spool.write(chunk)
            except SpoolFullError:
                spool.close()
                await self._discard(size_bytes)
                raise
        return bytes(data) if spool is None else spool.get_extent_from(start)

    async def read_command(
        self,
        line_max_bytes: int,
        literals_max_bytes: int,
        message_max_bytes: int,
        request_literal: Callable[[], Awaitable[None]],
        *,
        spool: Spool | None = None,
        idle_s: float | None = None,
    ) -> list[Piece]:
        """Return the pieces of a command: a line, a literal, the line after it, and so on.

        The literals of APPEND and REPLACE go to the spool. Each may have message_max_bytes, and all
        together twice as much. Raises CommandTooLargeError for a command over a limit, and
        TimeoutError if the client sends nothing for idle_s.
        """
        self._idle_s = idle_s
        pieces: list[Piece] = []
        try:
            read_line, too_long = await self._read_bounded_line(line_max_bytes)
            first_line, line_remaining_bytes = read_line, line_max_bytes
            self.command_line = first_line if self.pending else b""
            literal_max_bytes = remaining_bytes = literals_max_bytes
            if _APPEND.match(read_line):
                literal_max_bytes = min(message_max_bytes, limits.UPLOAD_MAX_BYTES)
                remaining_bytes = 2 * literal_max_bytes
            else:
                spool = None
            while not too_long:
                pieces.append(read_line)
                literal = _parse_trailing_literal(read_line)
                if literal is None:
                    return pieces
                size, synchronizing = literal
                if size > (allowed := min(remaining_bytes, literal_max_bytes)):
                    text = f"Literal of {size} bytes is too large: the limit is {allowed} bytes"
                    raise await self._reject_command(first_line, read_line, NoError(text, "TOOBIG"))
                remaining_bytes -= size
                line_remaining_bytes -= len(read_line) + _LITERAL_COST_BYTES
                if synchronizing:
                    await request_literal()
                try:
                    pieces.append(await self._read_literal(size, spool))
                except SpoolFullError as error:
                    read_line, _ = await self._read_bounded_line(0)
                    cause = NoError(f"Temporary failure, try again later: {error}", "UNAVAILABLE")
                    raise await self._reject_command(first_line, read_line, cause) from None
                await self._pacer.checkpoint()
                read_line, too_long = await self._read_bounded_line(line_remaining_bytes)
            raise await self._reject_command(
                first_line, read_line, _make_line_too_long_error(line_max_bytes)
            )
        finally:
            self._idle_s = None

    async def _reject_command(
        self, first_line: bytes, read_line: bytes, cause: ImapError
    ) -> ImapError:
        """Discard what the client sends after `line` without waiting, and return the error.

        Otherwise the content of a non-synchronizing literal would be executed as commands.
        """
        discarded = 0
        while (literal := _parse_trailing_literal(read_line)) and not literal[1]:
            discarded += len(read_line) + literal[0]
            if discarded > DISCARD_MAX_BYTES:
                return ByeError(cause.text, cause.code)
            await self._discard(literal[0])
            await self._pacer.checkpoint()
            read_line, _ = await self._read_bounded_line(0)
        tag = TAG.match(first_line)
        return CommandTooLargeError(tag[0].decode("ascii") if tag else "*", cause)


def _parse_trailing_literal(line: bytes) -> tuple[int, bool] | None:
    """Return the size of the literal that follows a line, and whether it is synchronizing."""
    literal_match = _LITERAL.search(line[-_EDGE_BYTES:]) if line.endswith(b"}") else None
    return (int(literal_match[1]), not literal_match[2]) if literal_match else None


def _make_line_too_long_error(max_bytes: int) -> BadError:
    return BadError(f"Line is too long: the limit is {max_bytes} bytes", "TOOBIG")
