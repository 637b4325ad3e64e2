"""The LMTP and IMAP workloads, which are the same for Dovecot and for mailraft's gateway.

Each task keeps its own connection open. Both servers have cached the envelopes of the large
mailbox. This module also runs under other releases of mailraft, so it may use only released names.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial

from bench.compare import message_source
from bench.compare.interface import (
    FAN_OUT,
    LARGE,
    MAILBOXES,
    PAGE,
    Address,
    Fill,
    account_name,
    add_changes,
)
from bench.compare.words import choose_words
from bench.harness import Workload
from bench.logins import PASSWORD

LINE_BYTES_MAX = 1024 * 1024
SUMMARY = "(UID FLAGS INTERNALDATE RFC822.SIZE ENVELOPE)"
# The messages are numbered from here, so that they differ from those of the gRPC workloads.
FIRST_MESSAGE = 500_000_000


class LmtpConnection:
    """An LMTP client connection (RFC 2033) that pipelines commands."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def open(cls, port: int) -> LmtpConnection:
        connection = cls(*await asyncio.open_connection("127.0.0.1", port))
        await connection._expect(b"220")
        connection._writer.write(b"LHLO compare.example.org\r\n")
        await connection._expect(b"250")
        return connection

    async def send(self, raw: bytes, to: Sequence[str]) -> None:
        """Deliver a message, and raise ValueError unless it is accepted for every recipient."""
        lines = [b"MAIL FROM:<compare@example.org>"]
        lines += [b"RCPT TO:<%s@example.org>" % each.encode() for each in to]
        self._writer.write(b"\r\n".join([*lines, b"DATA", b""]))
        for _ in lines:
            await self._expect(b"250")
        await self._expect(b"354")
        stuffed = re.sub(rb"(?m)^\.", b"..", raw)
        self._writer.write(stuffed + (b".\r\n" if raw.endswith(b"\r\n") else b"\r\n.\r\n"))
        for _ in to:
            await self._expect(b"250")

    def close(self) -> None:
        self._writer.close()

    async def _expect(self, code: bytes) -> None:
        line = await self._reader.readline()
        while line[3:4] == b"-":
            line = await self._reader.readline()
        if not line.startswith(code):
            raise ValueError(f"LMTP: {line!r}")


class ImapConnection:
    """An IMAP client connection (RFC 3501) with INBOX selected."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.uids: list[int] = []
        self._flagged: set[int] = set()

    @classmethod
    async def open(cls, address: str, user: str) -> ImapConnection:
        host, _, port = address.rpartition(":")
        opened = await asyncio.open_connection(host, port, limit=LINE_BYTES_MAX)
        connection = cls(*opened)
        await connection._reader.readline()
        await connection.run_command(f"LOGIN {user} {PASSWORD}")
        await connection.run_command("SELECT INBOX")
        connection.uids = await connection.search("ALL")
        return connection

    async def search(self, criteria: str) -> list[int]:
        lines, _ = await self.run_command(f"UID SEARCH {criteria}")
        [line] = (each for each in lines if each.startswith(b"* SEARCH"))
        return [int(uid) for uid in line.split()[2:]]

    async def run_command(self, command: str, *messages: bytes) -> tuple[list[bytes], list[bytes]]:
        """Run a command and return its untagged lines and literals, or raise ValueError."""
        arguments = b"".join(b" {%d+}\r\n%b" % (len(each), each) for each in messages)
        self._writer.write(b"a %b%b\r\n" % (command.encode(), arguments))
        lines: list[bytes] = []
        literals: list[bytes] = []
        while True:
            line = await self._reader.readline()
            while literal := re.search(rb"\{(\d+)\}\r\n$", line):
                literals.append(await self._reader.readexactly(int(literal[1])))
                line = line[: literal.start()] + await self._reader.readline()
            if line.startswith(b"a OK"):
                return lines, literals
            if not line.startswith(b"*"):
                raise ValueError(f"IMAP: {line!r}")
            lines.append(line)

    async def toggle_random_flag(self) -> None:
        """Change the flags of a random message. Setting a flag that is set would cost less."""
        uid = random.choice(self.uids)
        self._flagged ^= {uid}
        sign = "+" if uid in self._flagged else "-"
        # The gRPC workloads change another flag of the same messages.
        await self.run_command(f"UID STORE {uid} {sign}FLAGS.SILENT (\\Answered)")

    def close(self) -> None:
        self._writer.close()


class ProtocolClient:
    """A benchmark client that opens LMTP and IMAP connections on demand, also after `close`."""

    errors: tuple[type[Exception], ...] = (ValueError, OSError)

    def __init__(self) -> None:
        self.workloads: Mapping[str, Workload] = {
            "lmtp1": Workload(1, partial(self._deliver, 1)),
            "lmtp32": Workload(32, partial(self._deliver, 1)),
            "lmtp-fanout": Workload(16, partial(self._deliver, FAN_OUT)),
            "imap-fetch": Workload(32, self._fetch),
            "imap-page": Workload(8, self._page),
            "imap-page-changing": add_changes(Workload(8, self._page), self._flag_large),
            "imap-search": Workload(1, self._search),
            "imap-store": Workload(32, self._flag),
        }
        self._messages = message_source.MessageSource(
            message_source.load(), MAILBOXES, FIRST_MESSAGE
        )
        self._accounts = MAILBOXES
        self._address: Address = {}
        self._senders: dict[int, LmtpConnection] = {}
        self._readers: dict[tuple[int, str], ImapConnection] = {}

    async def open(self, address: Address, fill: Fill) -> None:
        self._address = address
        self._accounts = fill.accounts
        self._messages.spread_over(fill.accounts)
        if fill.large_mailbox and address["imap"]:
            await (await self._reader(0, LARGE)).run_command(f"FETCH 1:* {SUMMARY}")
            await self.close()

    async def close(self) -> None:
        for connections in (self._senders, self._readers):
            while connections:
                connections.popitem()[1].close()

    async def _reader(self, task: int, user: str) -> ImapConnection:
        if (task, user) not in self._readers:
            self._readers[task, user] = await ImapConnection.open(self._address["imap"], user)
        return self._readers[task, user]

    async def _deliver(self, recipients: int, task: int) -> int:
        _, mailbox, raw = self._messages.next()
        to = [account_name((mailbox + number) % self._accounts) for number in range(recipients)]
        # After a failure, unread replies would be taken for those of the next message.
        sender = self._senders.pop(task, None) or await LmtpConnection.open(self._address["lmtp"])
        await sender.send(raw, to)
        self._senders[task] = sender
        return recipients

    async def _fetch(self, task: int) -> int:
        reader = await self._reader(task, account_name(task))
        uid = random.choice(reader.uids)
        _, [body] = await reader.run_command(f"UID FETCH {uid} (BODY.PEEK[])")
        assert len(body) >= message_source.MIN_BYTES
        return 1

    async def _page(self, task: int) -> int:
        reader = await self._reader(task, LARGE)
        first = random.randrange(1, len(reader.uids) - PAGE)
        lines, _ = await reader.run_command(f"FETCH {first}:{first + PAGE - 1} {SUMMARY}")
        assert len(lines) >= PAGE
        return 1

    @cached_property
    def _words(self) -> Iterator[str]:
        return itertools.cycle(choose_words(message_source.load()).rare)

    async def _search(self, task: int) -> int:
        await (await self._reader(task, LARGE)).search(f"BODY {next(self._words)}")
        return 1

    async def _flag(self, task: int) -> int:
        await (await self._reader(task, account_name(task))).toggle_random_flag()
        return 1

    async def _flag_large(self, task: int) -> None:
        await (await self._reader(task, LARGE)).toggle_random_flag()
