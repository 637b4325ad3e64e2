"""A POP3 test client that checks the syntax of responses, and a gateway for it."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.pop3.server import Pop3Server
from mailraft.gateway.pop3.settings import Pop3Options
from managesieve_client import PASSWORD

TIMEOUT_S = 60.0
_STATUS_LINE = re.compile(rb"(\+OK|-ERR|\+)(?: \[([A-Z/-]+)\])?(?: ([^\r\n]{0,500}))?\r\n")


class Pop3Response(NamedTuple):
    """A complete response.

    `result` is the status with the response code, such as "-ERR AUTH", or "closed" if the server
    has closed the connection instead. `data` holds the further lines without dot-stuffing.
    """

    result: str
    text: str = ""
    data: bytes = b""

    @property
    def lines(self) -> list[str]:
        return self.data.decode().splitlines()


def is_multi_line(command: bytes) -> bool:
    """Return whether a positive response to a command has further lines."""
    name, *arguments = command.upper().split() or [b""]
    return name in (b"CAPA", b"RETR", b"TOP") or (
        name in (b"LIST", b"UIDL", b"AUTH") and not arguments
    )


class Pop3TestClient:
    """One connection to a POP3 server."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    async def __call__(self, command: str | bytes) -> Pop3Response:
        """Send a command and return its response."""
        line = command.encode() if isinstance(command, str) else command
        self.writer.write(line + b"\r\n")
        return await self.read(multi_line=is_multi_line(line))

    async def read(self, *, multi_line: bool = False) -> Pop3Response:
        """Read one response. Raises IncompleteReadError if it is cut off."""
        async with asyncio.timeout(TIMEOUT_S):
            line = b""
            with suppress(ConnectionError):
                line = await self.reader.readline()
            if not line:
                return Pop3Response("closed")
            status = _STATUS_LINE.fullmatch(line)
            assert status, line
            lines = []
            while multi_line and status[1] == b"+OK":
                if (line := await self.reader.readuntil(b"\r\n")) == b".\r\n":
                    break
                lines.append(line.removeprefix(b"."))
        result = b" ".join(filter(None, status.group(1, 2))).decode()
        return Pop3Response(result, (status[3] or b"").decode("latin-1"), b"".join(lines))

    async def log_in(self, name: str = "alice", password: str = PASSWORD) -> Pop3Response:
        """Send USER and PASS, and return the response to PASS."""
        assert (await self(f"USER {name}")).result == "+OK"
        return await self(f"PASS {password}")

    async def list_uidls(self) -> list[str]:
        """Return the UIDLs of all messages, in the order of their numbers."""
        return [each.partition(" ")[2] for each in (await self("UIDL")).lines]


@asynccontextmanager
async def connect_pop3(
    port: int, name: str = "alice", tls: ssl.SSLContext | None = None
) -> AsyncIterator[Pop3TestClient]:
    """Yield a client that has logged in, unless `name` is empty."""
    streams = await asyncio.open_connection("127.0.0.1", port, ssl=tls, limit=2**22)
    client = Pop3TestClient(*streams)
    try:
        assert (await client.read()).result == "+OK"
        if name:
            response = await client.log_in(name)
            assert response.result == "+OK", response
        yield client
    finally:
        client.writer.transport.abort()


@asynccontextmanager
async def run_pop3(store: AsyncClient, **options: Any) -> AsyncIterator[int]:
    """Run a POP3 server with some fields of Pop3Options, and yield its port."""
    logins = LoginManager(store, AddressResolver(store))
    server = Pop3Server(store, logins, Pop3Options(**{"plain_login": True, **options}))
    async with run_listener(server.serve) as port:
        yield port


async def read_maildrop(port: int, name: str = "alice") -> list[tuple[str, bytes]]:
    """Return the UIDL and the content of each message, without changing any flag."""
    async with connect_pop3(port, name) as client:
        uidls = enumerate(await client.list_uidls(), 1)
        return [(uidl, (await client(f"TOP {number} 999999")).data) for number, uidl in uidls]
