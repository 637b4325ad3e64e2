"""The Dovecot peer: one unreplicated node with mdbox, written by LMTP and read by IMAP.

Connections stay open, and each reads its selected mailbox. Flag changes are not flushed. Dovecot
parses a message on first access, and that cache is warm here. It has no full-text index.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path

from bench.compare import message_source
from bench.compare.daemon import Daemon, change_owner, make_directory, wait_until_ready
from bench.compare.interface import FAN_OUT, MAILBOXES, PAGE, Address, Fill, PeerServer, add_changes
from bench.compare.words import choose_words
from bench.harness import Workload
from mailraft.cluster.local.ports import choose as choose_ports

LARGE = "large"
MAIL_USER = "mail"
# Numbers of connections. They have not been tuned.
SENDERS, READERS = 16, 8
# Numbers of connections for the rows in which Dovecot gets one per mailraft task.
MANY_SENDERS, MANY_READERS = 64, 32
LINE_BYTES_MAX = 1024 * 1024
IDLE_S_MAX = 60.0
SUMMARY = "(UID FLAGS INTERNALDATE RFC822.SIZE ENVELOPE)"
CONFIG = """\
base_dir = {folder}/run
state_dir = {folder}/state
log_path = /dev/stderr
instance_name = compare
listen = 127.0.0.1
protocols = imap lmtp
ssl = no
disable_plaintext_auth = no
mail_location = mdbox:{folder}/mail/%n
mail_fsync = optimized
mail_cache_min_mail_count = 0
first_valid_uid = 1
first_valid_gid = 1
mail_max_userip_connections = 100
auth_username_format = %n
postmaster_address = postmaster@example.org
passdb {{
  driver = static
  args = nopassword=y
}}
userdb {{
  driver = static
  args = uid={user} gid={user} home={folder}/mail/%n
}}
service lmtp {{
  process_min_avail = 2
  process_limit = 128
  service_count = 0
  inet_listener lmtp {{
    address = 127.0.0.1
    port = {lmtp}
  }}
}}
service imap-login {{
  service_count = 0
  chroot =
  inet_listener imap {{
    port = {imap}
  }}
  inet_listener imaps {{
    port = 0
  }}
}}
service imap {{
  process_limit = 256
}}
service anvil {{
  chroot =
}}
"""


class DovecotServer(PeerServer):
    """Runs Debian's Dovecot on loopback. `more_config` is appended to its configuration."""

    name, title = "dovecot", "Dovecot, LMTP and IMAP, mdbox, 1 node"
    version_command: Sequence[str] = ("dovecot", "--version")

    def __init__(self, more_config: str = "") -> None:
        self._more_config = more_config
        self._server: Daemon | None = None
        self._lmtp = self._imap = 0

    def missing(self) -> str:
        if not (shutil.which("dovecot") and Path("/usr/lib/dovecot/lmtp").exists()):
            return "dovecot-imapd dovecot-lmtpd"
        return "" if os.geteuid() == 0 else "root privileges, which Dovecot needs to switch users"

    async def start(self, directory: Path) -> None:
        change_owner(make_directory(directory / "mail"), MAIL_USER)
        self._lmtp, self._imap = choose_ports(2)
        path = directory / "dovecot.conf"
        text = CONFIG.format(folder=directory, user=MAIL_USER, lmtp=self._lmtp, imap=self._imap)
        path.write_text(text + self._more_config, "utf-8")
        self._server = Daemon(["dovecot", "-F", "-c", str(path)], directory / "dovecot.log")
        self._server.start()
        await wait_until_ready([self._server], self._is_serving)

    async def _is_serving(self) -> bool:
        for port in (self._lmtp, self._imap):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
        return True

    async def stop(self) -> None:
        if self._server is not None:
            await self._server.stop()

    @property
    def address(self) -> Address:
        return {"lmtp": self._lmtp, "imap": self._imap}

    def node_pids(self) -> Sequence[int]:
        return [] if self._server is None else [self._server.pid]


class LmtpConnection:
    """An LMTP client connection (RFC 2033) that pipelines commands."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.used_s = time.monotonic()

    @classmethod
    async def open(cls, port: int) -> LmtpConnection:
        connection = cls(*await asyncio.open_connection("127.0.0.1", port))
        await connection._expect(b"220")
        connection._writer.write(b"LHLO compare.example.org\r\n")
        await connection._expect(b"250")
        return connection

    async def send(self, raw: bytes, to: Sequence[str]) -> None:
        """Deliver a message, and raise ValueError unless it is accepted for every recipient."""
        self.used_s = time.monotonic()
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
        self.used_s = time.monotonic()
        self.uids: list[int] = []
        self._flagged: set[int] = set()

    @classmethod
    async def open(cls, port: int, user: str) -> ImapConnection:
        opened = await asyncio.open_connection("127.0.0.1", port, limit=LINE_BYTES_MAX)
        connection = cls(*opened)
        await connection._reader.readline()
        await connection.run_command(f"LOGIN {user} x")
        await connection.run_command("SELECT INBOX")
        [line, *_], _ = await connection.run_command("UID SEARCH ALL")
        connection.uids = [int(uid) for uid in line.split()[2:]]
        return connection

    async def run_command(self, command: str, *messages: bytes) -> tuple[list[bytes], list[bytes]]:
        """Run a command and return its untagged lines and literals, or raise ValueError."""
        self.used_s = time.monotonic()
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
        await self.run_command(f"UID STORE {uid} {sign}FLAGS.SILENT (\\Flagged)")

    def close(self) -> None:
        self._writer.close()


def _is_usable(connection: LmtpConnection | ImapConnection | None) -> bool:
    """Return whether a connection can be reused, and close it if it was idle for too long.

    Dovecot disconnects idle clients after five minutes.
    """
    if connection is not None and time.monotonic() > connection.used_s + IDLE_S_MAX:
        connection.close()
        return False
    return connection is not None


class DovecotClient:
    """The Dovecot benchmark client, which opens LMTP and IMAP connections on demand."""

    errors: tuple[type[Exception], ...] = (ValueError, OSError)

    def __init__(self) -> None:
        self.workloads: Mapping[str, Workload] = {
            "deliver128": Workload(SENDERS, self._deliver),
            "single": Workload(1, self._deliver),
            "deliver64": Workload(MANY_SENDERS, self._deliver),
            "fetch": Workload(MANY_READERS, self._get),
            "fanout": Workload(SENDERS, self._fan_out),
            "get": Workload(READERS, self._get),
            "page": Workload(READERS, self._page),
            "page-changing": add_changes(Workload(READERS, self._page), self._flag_large),
            "search": Workload(1, self._search),
            "keywords": Workload(READERS, self._flag),
        }
        self._messages = message_source.MessageSource(message_source.load(), MAILBOXES)
        self._address: Address = {}
        # Connections are keyed by task number.
        self._senders: dict[int, LmtpConnection] = {}
        self._readers: dict[int, ImapConnection] = {}
        self._large_readers: dict[int, ImapConnection] = {}

    async def open(self, address: Address, fill: Fill) -> None:
        self._address = address
        if fill.corpus:
            # One APPEND per mailbox needs far fewer flushes than one delivery per message.
            count = max(self._messages.count, MAILBOXES)
            messages = [self._messages.next()[2] for _ in range(count)]
            for mailbox in range(MAILBOXES):
                writer = await ImapConnection.open(address["imap"], f"box-{mailbox:03d}")
                await writer.run_command("APPEND INBOX", *messages[mailbox::MAILBOXES])
                writer.close()
        if fill.large_mailbox:
            writer = await ImapConnection.open(address["imap"], LARGE)
            for batch in message_source.batch_large_mailbox(fill.large_mailbox):
                await writer.run_command("APPEND INBOX", *batch)
            await writer.run_command(f"FETCH 1:* {SUMMARY}")  # This warms Dovecot's cache.
            writer.close()

    async def close(self) -> None:
        for sender in self._senders.values():
            sender.close()
        for reader in (*self._readers.values(), *self._large_readers.values()):
            reader.close()

    async def _sender(self, task: int) -> LmtpConnection:
        if not _is_usable(self._senders.get(task)):
            self._senders[task] = await LmtpConnection.open(self._address["lmtp"])
        return self._senders[task]

    async def _reader(
        self, readers: dict[int, ImapConnection], task: int, user: str
    ) -> ImapConnection:
        if not _is_usable(readers.get(task)):
            readers[task] = await ImapConnection.open(self._address["imap"], user)
        return readers[task]

    async def _deliver(self, task: int) -> int:
        _, mailbox, raw = self._messages.next()
        await (await self._sender(task)).send(raw, [f"box-{mailbox:03d}"])
        return 1

    async def _fan_out(self, task: int) -> int:
        _, mailbox, raw = self._messages.next()
        to = [f"box-{(mailbox + number) % MAILBOXES:03d}" for number in range(FAN_OUT)]
        await (await self._sender(task)).send(raw, to)
        return len(to)

    async def _get(self, task: int) -> int:
        reader = await self._reader(self._readers, task, f"box-{task:03d}")
        _, [body] = await reader.run_command(
            f"UID FETCH {random.choice(reader.uids)} (BODY.PEEK[])"
        )
        assert len(body) >= message_source.MIN_BYTES
        return 1

    async def _page(self, task: int) -> int:
        reader = await self._reader(self._large_readers, task, LARGE)
        first = random.randrange(1, len(reader.uids) - PAGE)
        lines, _ = await reader.run_command(f"FETCH {first}:{first + PAGE - 1} {SUMMARY}")
        assert len(lines) >= PAGE
        return 1

    @cached_property
    def _words(self) -> Iterator[str]:
        return itertools.cycle(choose_words(message_source.load()).rare)

    async def _search(self, task: int) -> int:
        reader = await self._reader(self._large_readers, task, LARGE)
        await reader.run_command(f"UID SEARCH BODY {next(self._words)}")
        return 1

    async def _flag(self, task: int) -> int:
        reader = await self._reader(self._readers, task, f"box-{task:03d}")
        await reader.toggle_random_flag()
        return 1

    async def _flag_large(self, task: int) -> None:
        await (await self._reader(self._large_readers, task, LARGE)).toggle_random_flag()
