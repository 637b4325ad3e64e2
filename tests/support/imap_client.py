"""A minimal IMAP client for tests, which sends raw commands and returns response lines."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from imap_gateway import PASSWORD

RESPONSE_TIMEOUT_S = 20.0
_LITERAL = re.compile(rb"\{(\d+)\}\r\n\Z")


class ImapTestClient:
    """One connection of the IMAP test client. Calling the object runs a command."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._tags = 0

    async def read_line(self) -> str:
        """Read one response, including its literals. Return "" if the connection has ended."""
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            response = await self.reader.readline()
            while literal := _LITERAL.search(response):
                response += await self.reader.readexactly(int(literal[1]))
                response += await self.reader.readline()
        return response.decode("utf-8", "replace").removesuffix("\r\n")

    def send(self, text: str | bytes) -> None:
        """Send text or bytes to the server unchanged, without adding a tag or a line ending."""
        self.writer.write(text if isinstance(text, bytes) else text.encode())

    async def read_until_tag(self, tag: str) -> list[str]:
        """Read responses up to the one with the given tag, which is returned without its tag.

        Reading also stops at BYE and at the end of the connection.
        """
        responses = []
        while True:
            read_line = await self.read_line()
            if not read_line or read_line.startswith("* BYE"):
                return [*responses, read_line]
            if read_line.startswith(f"{tag} "):
                return [*responses, read_line.removeprefix(f"{tag} ")]
            responses.append(read_line)

    async def __call__(self, command: str, *literals: bytes) -> list[str]:
        """Run a command and return its responses, the last one without its tag.

        Each {} in the command is replaced with the next of the literals.
        """
        self._tags += 1
        tag = f"t{self._tags}"
        first, *others = command.split("{}")
        self.send(f"{tag} {first}")
        for literal, text in zip(literals, others, strict=True):
            self.send(b"{%d+}\r\n%b%b" % (len(literal), literal, text.encode()))
        self.send("\r\n")
        return await self.read_until_tag(tag)

    async def ok(self, command: str, *literals: bytes) -> list[str]:
        """Run a command, assert that it succeeds, and return its untagged responses."""
        *responses, last = await self(command, *literals)
        assert last.startswith("OK"), (command, responses, last)
        return responses

    async def append(self, mailbox: str, *messages: bytes, flags: str = "") -> None:
        """Append each message to a mailbox with a separate APPEND command."""
        for each in messages:
            await self.ok(f"APPEND {mailbox} ({flags}) {{}}", each)


@asynccontextmanager
async def connect_client(port: int, name: str = "alice") -> AsyncIterator[ImapTestClient]:
    """Connect to an IMAP gateway and yield the client, logged in unless `name` is empty."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    imap = ImapTestClient(reader, writer)
    try:
        greeting = await imap.read_line()
        assert greeting.startswith("* OK [CAPABILITY IMAP4rev1 "), greeting
        if name:
            await imap.ok(f"LOGIN {name} {PASSWORD}")
        yield imap
    finally:
        writer.close()
