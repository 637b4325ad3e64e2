"""An SMTP server that passes each message to a function, and never to another server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from mailraft.gateway.delivery.envelope import EnvelopePath, parse_path
from mailraft.wire import limits

OK: Final = "250 2.0.0 Ok"
EXTENSIONS: Final = ("8BITMIME", "SMTPUTF8", "DSN")
MESSAGE_MAX_BYTES: Final = limits.LARGE_REQUEST_MAX_BYTES
RECIPIENTS_MAX: Final = 1_000
CONNECTIONS_MAX: Final = 256
TIMEOUT_S: Final = 300.0  # RFC 5321 section 4.5.3.2.7


@dataclass(frozen=True, slots=True)
class SinkMessage:
    """A message with its envelope. An empty `sender` is the null sender."""

    sender: str
    recipients: tuple[str, ...]
    content: bytes
    envelope_id: str = ""


@dataclass
class SmtpSink:
    """The server. `accept` returns the reply to a message, and `check_recipient` that to RCPT."""

    accept: Callable[[SinkMessage], str]
    check_recipient: Callable[[str], str] = lambda _: OK
    extensions: Sequence[str] = EXTENSIONS
    _connections: int = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        if self._connections >= CONNECTIONS_MAX:
            writer.write(b"421 4.3.2 Too many connections\r\n")
            return
        self._connections += 1
        try:
            with suppress(
                ConnectionError,
                TimeoutError,
                asyncio.IncompleteReadError,
                asyncio.LimitOverrunError,
            ):
                await _SinkSession(self, reader, writer).run()
        finally:
            self._connections -= 1


class _SinkSession:
    def __init__(
        self, sink: SmtpSink, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._sink = sink
        self._reader = reader
        self._writer = writer
        self._sender: EnvelopePath | None = None
        self._recipients: list[str] = []

    async def run(self) -> None:
        await self._reply("220 localhost ESMTP")
        while True:
            async with asyncio.timeout(TIMEOUT_S):
                line = await self._reader.readuntil(b"\r\n")
                verb, _, arguments = line.decode(errors="replace").rstrip().partition(" ")
                if verb.upper() == "QUIT":
                    await self._reply("221 2.0.0 Bye")
                    return
                await self._reply(await self._execute(verb.upper(), arguments))

    async def _execute(self, verb: str, arguments: str) -> str:
        match verb:
            case "EHLO":
                self._end_transaction()
                offered = "".join(f"250-{each}\r\n" for each in self._sink.extensions)
                return f"250-localhost\r\n{offered}250 SIZE {MESSAGE_MAX_BYTES}"
            case "HELO" | "RSET":
                self._end_transaction()
                return OK
            case "NOOP":
                return OK
            case "MAIL":
                self._end_transaction()
                self._sender = parse_path("FROM", arguments)
                return "501 5.1.7 Bad sender address syntax" if self._sender is None else OK
            case "RCPT":
                return self._add_recipient(arguments)
            case "DATA":
                return await self._receive_message()
            case _:
                return "502 5.5.1 Command not implemented"

    def _add_recipient(self, arguments: str) -> str:
        if self._sender is None:
            return "503 5.5.1 Send MAIL first"
        if (path := parse_path("TO", arguments)) is None:
            return "501 5.1.3 Bad recipient address syntax"
        if len(self._recipients) >= RECIPIENTS_MAX:
            return "452 4.5.3 Too many recipients"
        reply = self._sink.check_recipient(path.address)
        if reply == OK:
            self._recipients.append(path.address)
        return reply

    async def _receive_message(self) -> str:
        sender = self._sender
        recipients = tuple(self._recipients)
        if sender is None or not recipients:
            return "503 5.5.1 No valid recipients"
        self._end_transaction()
        await self._reply("354 End data with <CR><LF>.<CR><LF>")
        try:
            content = await read_data(self._reader)
        except OverflowError as error:
            return f"552 5.3.4 {error}"
        message = SinkMessage(sender.address, recipients, content, sender.envelope_id)
        return self._sink.accept(message)

    def _end_transaction(self) -> None:
        self._sender = None
        self._recipients = []

    async def _reply(self, text: str) -> None:
        self._writer.write(text.encode() + b"\r\n")
        await self._writer.drain()


async def read_data(reader: asyncio.StreamReader) -> bytes:
    """Read the message of a DATA command, and undo its dot-stuffing.

    Raises OverflowError after the end of a message that is too large.
    """
    content = bytearray()
    is_line_start = True
    while True:
        try:
            piece = await reader.readuntil(b"\r\n")
        except asyncio.LimitOverrunError as error:  # The line is longer than the reader's buffer.
            piece = await reader.readexactly(error.consumed)
        if is_line_start and piece == b".\r\n":
            break
        if len(content) <= MESSAGE_MAX_BYTES:
            content += piece.removeprefix(b".") if is_line_start else piece
        is_line_start = piece.endswith(b"\r\n")
    if len(content) > MESSAGE_MAX_BYTES:
        raise OverflowError(f"The message is larger than {MESSAGE_MAX_BYTES} bytes")
    return bytes(content)
