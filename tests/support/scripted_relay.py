"""An SMTP server for tests, whose replies can be scripted and delayed."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import waiting
from mailraft.cluster.kit.listener import run_listener
from mailraft.cluster.kit.smtp_sink import read_data


@dataclass
class ScriptedRelay:
    """A relay that records its commands and the messages that it has accepted.

    `replies` maps a step to the replies that it gets before the default applies. A step is a
    command, "CONNECT", or "." for the end of the data. A step in `gates` waits for that event.
    """

    address: str = ""
    extensions: tuple[str, ...] = ("8BITMIME", "SMTPUTF8", "SIZE")
    replies: dict[str, list[str]] = field(default_factory=dict)
    gates: dict[str, asyncio.Event] = field(default_factory=dict)
    commands: list[str] = field(default_factory=list)
    messages: list[bytes] = field(default_factory=list)
    waiting: int = 0  # The number of connections that wait at a gate.
    connections: list[asyncio.StreamWriter] = field(default_factory=list)
    tls: ssl.SSLContext | None = None  # TLS is implicit unless STARTTLS is among the extensions.

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""

        async def reply(step: str, default: str) -> bool:
            if gate := self.gates.get(step):
                self.waiting += 1
                await gate.wait()
                self.waiting -= 1
            text = self.replies[step].pop(0) if self.replies.get(step) else default
            writer.write(text.encode() + b"\r\n")
            if text.startswith("334"):  # The next line answers this challenge.
                self.commands.append((await reader.readuntil(b"\r\n")).decode().rstrip())
                return await reply(step, default)
            return text == default

        self.connections.append(writer)
        with suppress(ConnectionError, ssl.SSLError, asyncio.IncompleteReadError):
            if self.tls is not None and "STARTTLS" not in self.extensions:
                await writer.start_tls(self.tls)
            await reply("CONNECT", "220 relay")
            while True:
                line = (await reader.readuntil(b"\r\n")).decode().rstrip()
                self.commands.append(line)
                if line.startswith("EHLO"):
                    offered = "".join(f"250-{each}\r\n" for each in self.extensions)
                    await reply("EHLO", f"250-relay\r\n{offered}250 HELP")
                elif line == "STARTTLS":
                    if await reply(line, "220 ready"):
                        await writer.start_tls(self.tls)
                elif line != "DATA":
                    await reply(line[:4], "235 accepted" if line[:4] == "AUTH" else "250 ok")
                elif await reply("DATA", "354 continue"):
                    message = await read_data(reader)
                    if await reply(".", "250 queued"):
                        self.messages.append(message)


@asynccontextmanager
async def run_relay() -> AsyncIterator[ScriptedRelay]:
    """Run a scripted relay on a free loopback port."""
    relay = ScriptedRelay()
    async with run_listener(relay.serve) as port:
        relay.address = f"127.0.0.1:{port}"
        yield relay


wait_until = partial(waiting.wait_until, within_s=60, poll_s=0.01)
