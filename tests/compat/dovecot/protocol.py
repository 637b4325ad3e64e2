"""A minimal IMAP client that parses responses strictly (RFC 9051 section 9)."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass, field
from typing import Any

_TIMEOUT_S = 60.0
_LITERAL = re.compile(rb"\{(\d+)\}\r\n\Z")
_STATUS = re.compile(r"(OK|NO|BAD|BYE)(?: \[([^\]]*)\])?(?: [^\r\n]*)?\Z")
_TOKEN = re.compile(
    r'(?P<space> )|(?P<open>\()|(?P<close>\))|"(?P<quoted>(?:[^"\\\r\n\0]|\\["\\])*)"'
    r'|~?\{(?P<size>\d+)\}\r\n|(?P<atom>(?:[^\x00- ()"\[{]|\[[^\]]*\])+)'
)


@dataclass
class Response:
    """The response to one command. Strings hold one character per octet, and NIL is None."""

    status: str = ""
    code: list[Any] = field(default_factory=list)
    data: list[list[Any]] = field(default_factory=list)
    untagged_codes: list[list[Any]] = field(default_factory=list)


def parse(text: str) -> list[Any]:
    """Parse response data into nested lists. Raises ValueError if the syntax is invalid."""
    stack: list[list[Any]] = [[]]
    position = 0
    while position < len(text):
        token = _TOKEN.match(text, position)
        if token is None or (token["close"] and len(stack) == 1):
            raise ValueError(f"invalid syntax at offset {position} of {text!r}")
        position = token.end()
        match token.lastgroup:
            case "open":
                stack.append([])
            case "close":
                closed = stack.pop()
                stack[-1].append(closed)
            case "quoted":
                stack[-1].append(re.sub(r"\\(.)", r"\1", token["quoted"]))
            case "size":
                position += int(token["size"])
                stack[-1].append(text[token.end() : position])
            case "atom":
                stack[-1].append(None if token["atom"] == "NIL" else token["atom"])
    if len(stack) != 1:
        raise ValueError(f"unbalanced parentheses in {text!r}")
    return stack[0]


class StrictImapClient:
    """One IMAP connection that sends commands and parses their responses."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def log_in(cls, port: int, user: str, password: str) -> StrictImapClient:
        """Connect to a server on loopback and log in."""
        client = cls(*await asyncio.open_connection("127.0.0.1", port))
        response = await client.execute(f"LOGIN {user} {password}")
        assert response.status == "OK", response
        return client

    async def execute(self, command: str) -> Response:
        """Send a command, whose literals are non-synchronizing, and read its response."""
        self._writer.write(f"t {command}\r\n".encode())
        response = Response()
        async with asyncio.timeout(_TIMEOUT_S):
            while line := await self._read_line():
                tag, _, text = line.partition(" ")
                status = _STATUS.match(text)
                if status is None:
                    response.data.append(parse(text))
                elif tag == "t":
                    response.status, response.code = status[1], parse(status[2] or "")
                    return response
                elif status[2]:
                    response.untagged_codes.append(parse(status[2]))
        response.status = "disconnected"
        return response

    async def _read_line(self) -> str:
        line = last = await self._reader.readline()
        while literal := _LITERAL.search(last):
            line += await self._reader.readexactly(int(literal[1]))
            line += (last := await self._reader.readline())
        return line.decode("latin-1").removesuffix("\r\n")

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()
