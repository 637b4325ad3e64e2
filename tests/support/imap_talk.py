"""A minimal IMAP client for tests, which sends raw commands and returns response lines."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from imap_gateway import PASSWORD

WITHIN_S = 20.0
_LITERAL = re.compile(rb"\{(\d+)\}\r\n\Z")


class Talk:
    """One connection of the IMAP test client. Calling the object runs a command."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._tags = 0

    async def line(self) -> str:
        """Read one response, including its literals. Return "" if the connection has ended."""
        async with asyncio.timeout(WITHIN_S):
            found = await self.reader.readline()
            while literal := _LITERAL.search(found):
                found += await self.reader.readexactly(int(literal[1]))
                found += await self.reader.readline()
        return found.decode("utf-8", "replace").removesuffix("\r\n")

    def send(self, text: str | bytes) -> None:
        """Send text or bytes to the server unchanged, without adding a tag or a line ending."""
        self.writer.write(text if isinstance(text, bytes) else text.encode())

    async def until(self, tag: str) -> list[str]:
        """Read responses up to the one with the given tag, which is returned without its tag.

        Reading also stops at BYE and at the end of the connection.
        """
        found = []
        while True:
            line = await self.line()
            if not line or line.startswith("* BYE"):
                return [*found, line]
            if line.startswith(f"{tag} "):
                return [*found, line.removeprefix(f"{tag} ")]
            found.append(line)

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
        return await self.until(tag)

    async def ok(self, command: str, *literals: bytes) -> list[str]:
        """Run a command, assert that it succeeds, and return its untagged responses."""
        *found, last = await self(command, *literals)
        assert last.startswith("OK"), (command, found, last)
        return found

    async def append(self, mailbox: str, *messages: bytes, flags: str = "") -> None:
        """Append each message to a mailbox with a separate APPEND command."""
        for each in messages:
            await self.ok(f"APPEND {mailbox} ({flags}) {{}}", each)


@asynccontextmanager
async def connected(port: int, name: str = "alice") -> AsyncIterator[Talk]:
    """Connect to an IMAP gateway and yield the client, logged in unless `name` is empty."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    talk = Talk(reader, writer)
    try:
        greeting = await talk.line()
        assert greeting.startswith("* OK [CAPABILITY IMAP4rev1 "), greeting
        if name:
            await talk.ok(f"LOGIN {name} {PASSWORD}")
        yield talk
    finally:
        writer.close()
