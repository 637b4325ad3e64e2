"""A ManageSieve test client that checks the syntax of responses."""

from __future__ import annotations

import asyncio
import re
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

PASSWORD = "secret"  # noqa: S105  # Every test account has this password.
PASSWORD_HASH = "{SSHA}gVK8WC9YyFT1gMsQHTGCgT3sSv5zYWx0"  # noqa: S105  # This is quick to check.
TIMEOUT_S = 60.0
_STRING = rb'(?:"(?:[^"\\\0\r\n]|\\["\\]){0,1024}"|\{\d+\})'
_FINAL_LINE = re.compile(rb"(OK|NO|BYE)(?: \(([A-Z/-]+)(?: %b)?\))?(?: %b)?" % (_STRING, _STRING))
_DATA_LINE = re.compile(rb"%b(?: %b| ACTIVE)?" % (_STRING, _STRING))


class Response(NamedTuple):
    """A complete response.

    `result` is the status with the name of the response code, such as "NO ACTIVE". `lines` holds
    the strings and the atom ACTIVE of each data line, and `strings` those of the final line.
    """

    result: str
    lines: list[list[bytes]]
    strings: list[bytes]

    @property
    def text(self) -> str:
        return self.strings[-1].decode()


def literal(value: bytes) -> bytes:
    """Return a value as a literal that a client sends."""
    return b"{%d+}\r\n%b" % (len(value), value)


def encode_plain(name: str, password: str = PASSWORD, authorization_id: str = "") -> bytes:
    """Return the response of the SASL mechanism PLAIN."""
    return b64encode(f"{authorization_id}\0{name}\0{password}".encode())


class ManageSieveTestClient:
    """One connection to a ManageSieve server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.greeting = Response("", [], [])

    async def __call__(self, command: str | bytes, *literals: bytes) -> Response:
        """Send a command, followed by literal arguments, and return the response."""
        line = command.encode() if isinstance(command, str) else command
        self.writer.write(b" ".join([line, *map(literal, literals)]) + b"\r\n")
        return await self.read_response()

    async def ok(self, command: str | bytes, *literals: bytes) -> list[list[bytes]]:
        """Send a command that must succeed, and return the data lines of its response."""
        response = await self(command, *literals)
        assert response.result == "OK", response
        return response.lines

    async def log_in(self, name: str = "alice", password: str = PASSWORD) -> Response:
        return await self(b'AUTHENTICATE "PLAIN" "%b"' % encode_plain(name, password))

    async def read_response(self) -> Response:
        lines = []
        while True:
            outline, strings = await self.read_line()
            if final := _FINAL_LINE.fullmatch(outline):
                return Response(b" ".join(filter(None, final.groups())).decode(), lines, strings)
            assert _DATA_LINE.fullmatch(outline), outline
            lines.append(strings + [b"ACTIVE"] * outline.endswith(b" ACTIVE"))

    async def read_line(self) -> tuple[bytes, list[bytes]]:
        """Return a logical line without the content of its literals, and its strings."""
        outline, strings = b"", []
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                line = (await self.reader.readuntil(b"\r\n"))[:-2]
                outline += line
                quoted = re.findall(rb'"((?:[^"\\]|\\.)*)"', line)
                strings += [re.sub(rb"\\(.)", rb"\1", each) for each in quoted]
                if not (size := re.search(rb"\{(\d+)\}\Z", line)):
                    return outline, strings
                strings.append(await self.reader.readexactly(int(size[1])))

    async def is_closed(self) -> bool:
        """Wait for more input, and return whether the server closed the connection instead."""
        async with asyncio.timeout(TIMEOUT_S):
            return not await self.reader.read(1)


@asynccontextmanager
async def connect(port: int, name: str = "alice") -> AsyncIterator[ManageSieveTestClient]:
    """Connect to a loopback port, read the greeting, and log in unless `name` is empty."""
    client = ManageSieveTestClient(*await asyncio.open_connection("127.0.0.1", port))
    try:
        client.greeting = await client.read_response()
        if name:
            assert (await client.log_in(name)).result == "OK"
        yield client
    finally:
        client.writer.close()
