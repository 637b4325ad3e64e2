"""The state and the command loop of one IMAP connection."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakValueDictionary

from mailraft.client import AsyncClient, MailraftError, errors
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.common.watching import RETRY_S, Watching
from mailraft.gateway.imap import settings
from mailraft.gateway.imap.errors import (
    ACCOUNT_DELETED,
    BadError,
    ByeError,
    ImapError,
    NoError,
    of_store,
    printable,
)
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import parser
from mailraft.gateway.imap.grammar.output import Output
from mailraft.gateway.imap.grammar.reader import CommandReader, LiteralRefusedError
from mailraft.gateway.imap.grammar.scanner import Piece
from mailraft.gateway.imap.limits import ConnectionLimit
from mailraft.gateway.imap.mailbox.indexes import Indexes
from mailraft.gateway.imap.mailbox.recent import Key, Recent
from mailraft.gateway.imap.untagged import MailboxSession

if TYPE_CHECKING:
    from mailraft.gateway.auth.logins import Authenticator

T = TypeVar("T")
Handler = Callable[["Connection", Any], Awaitable[str]]
"""A function that runs one IMAP command and returns the text of its tagged OK response."""

# These commands read the changes of the mailbox before they respond, instead of afterwards.
_READS = (c.Fetch, c.Search, c.Thread, c.Select)
_BEFORE_LOGIN = (c.Capability, c.Noop, c.Logout, c.Id, c.StartTls, c.Authenticate, c.Login)
# NAT routers drop connections that carry no traffic.
_KEEPALIVE_S = 120.0


@dataclass(frozen=True, slots=True)
class Shared:
    """The clients, settings, caches and limits that all connections of an IMAP server share."""

    mail: AsyncClient
    logins: Authenticator
    settings: settings.ImapSettings
    metrics: GatewayMetrics
    watching: Watching
    recent: Recent
    indexes: Indexes
    handlers: dict[type, Handler]
    per_user: ConnectionLimit
    per_address: ConnectionLimit
    unauthenticated: ConnectionLimit
    spools: SpoolBudget
    # This holds the keywords in use in each selected mailbox, by account incarnation and mailbox.
    keywords: WeakValueDictionary[tuple[str, Key], set[str]] = field(
        default_factory=WeakValueDictionary
    )


class Connection(MailboxSession):
    """Reads and runs the commands of one IMAP client.

    `account` is empty until the client has logged in.
    """

    def __init__(
        self, shared: Shared, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        super().__init__(
            shared.mail, Output(writer, shared.settings.write_timeout_s), shared.recent
        )
        self.shared, self.settings = shared, shared.settings
        self.stream, self.reader = reader, CommandReader(reader)
        self.writer = writer
        self.changed = asyncio.Event()  # This event is set when the account may have changed.
        self.account, self.incarnation, self.failed_logins = "", "", 0
        self.ended = False
        self.tag = ""  # This is the tag of the running command.
        # This is true while the server waits for input and no response is partly sent.
        self.waiting = False
        # This callback runs after the tagged response was sent, to start TLS or compression.
        self.afterwards: Callable[[], Awaitable[None]] | None = None
        self._errors = 0
        self._resources = ExitStack()  # These are released when the connection ends.
        self._before_login = self._resources.enter_context(ExitStack())
        self._deleted = False
        # This timeout is made to expire in order to interrupt a wait for the client.
        self._interrupt: asyncio.Timeout | None = None
        self.spool = shared.spools.open()  # The spool holds the literals of the running APPEND.
        self._login_until_s = time.monotonic() + self.settings.login_timeout_s

    @property
    def encrypted(self) -> bool:
        """Whether the connection is protected by TLS."""
        return self.writer.get_extra_info("ssl_object") is not None

    @property
    def utf8(self) -> bool:
        """Whether the client has enabled UTF-8 strings, with IMAP4rev2 or UTF8=ACCEPT."""
        return bool(self.enabled & {"IMAP4REV2", "UTF8=ACCEPT"})

    @property
    def address(self) -> str:
        """The IP address of the client, or "local" for a UNIX-domain socket."""
        peer = self.writer.get_extra_info("peername")
        return str(peer[0]) if isinstance(peer, tuple) else "local"

    def log_in(self, account_id: str, incarnation: str) -> None:
        """Enter the authenticated state for one incarnation of an account.

        Raises NoError if the user or the client address has too many connections.
        """
        shared = self.shared
        with ExitStack() as acquired:
            acquired.enter_context(shared.per_user.acquire((account_id, incarnation)))
            acquired.enter_context(shared.per_address.acquire(self.address))
            self._resources.enter_context(acquired.pop_all())
        self.account, self.incarnation = account_id, incarnation
        self._before_login.close()
        self._bind(account_id, incarnation)
        self._resources.enter_context(shared.watching.watch(account_id, incarnation, self))

    def account_deleted(self) -> None:
        """Close the connection with BYE because its account was deleted.

        An idle connection is closed at once, and any other after its running command.
        """
        if self.waiting and not self._deleted and self._interrupt is not None:
            self._interrupt.reschedule(0)
        self._deleted = True
        self.changed.set()

    async def run(self, greeting: str) -> None:
        """Serve commands until the client or the server ends the connection."""
        try:
            with self._resources:
                await self._serve(greeting)
        except ByeError as error:
            self.out.untagged("BYE ", error.response_text())
        except asyncio.CancelledError:
            if self.waiting:
                self.out.write_unbuffered(b"* BYE Server shutting down\r\n")
            raise
        await self.out.flush()

    async def _serve(self, greeting: str) -> None:
        try:
            self._before_login.enter_context(self.shared.unauthenticated.acquire(self.address))
        except NoError as error:
            raise ByeError(error.text, error.code) from None
        self.out.untagged("OK ", greeting)
        try:
            async with asyncio.timeout(None) as self._interrupt:
                while not self.ended:
                    await self.out.flush()
                    if self._deleted:
                        raise ByeError(ACCOUNT_DELETED)
                    with self.shared.spools.open(self.account) as self.spool:
                        await self._one()
                    if self.reader.pending:  # Pipelined commands must not starve other clients.
                        await self.out.flush()
                        await asyncio.sleep(0)
        except TimeoutError:
            if self._deleted:
                raise ByeError(ACCOUNT_DELETED) from None
            raise

    async def send_updates_until(self, client_input: Awaitable[T], idling: bool) -> T:
        """Send untagged updates as they occur until `client_input` completes; return its result."""
        done = asyncio.ensure_future(client_input)
        end_s = time.monotonic() + self.settings.idle_timeout_s
        try:
            while not done.done():
                if time.monotonic() >= end_s:
                    raise ByeError("Disconnected for inactivity")
                await self.out.flush()
                woken = asyncio.create_task(self.changed.wait())
                wait_s = min(_KEEPALIVE_S, end_s - time.monotonic())
                try:
                    self.waiting = True
                    await asyncio.wait((done, woken), timeout=wait_s, return_when="FIRST_COMPLETED")
                    self.waiting = False
                finally:
                    woken.cancel()
                if self._deleted:
                    raise ByeError(ACCOUNT_DELETED)
                if self.changed.is_set():
                    await self._send_unsolicited(idling)
                elif not done.done():
                    self.out.untagged("OK Still here")
            return done.result()
        finally:
            # The stream allows one reader at a time, so the read must end before the next begins.
            if done.cancel():
                await asyncio.wait([done])
            if not done.cancelled():
                # The exception must be retrieved, or asyncio logs the disconnect as an error.
                done.exception()

    async def _send_unsolicited(self, idling: bool) -> None:
        self.changed.clear()
        try:
            if self.notifier is not None:
                await self.notifier.send_events(idling)
                self._correct_highest_modseq()
            elif self.selected is not None and not self.notify_used:
                await self.send_updates(expunges=True)
        except errors.AccountNotFoundError:
            raise ByeError(ACCOUNT_DELETED) from None
        except MailraftError:
            asyncio.get_running_loop().call_later(RETRY_S, self.changed.set)

    async def _read(self) -> list[Piece]:
        options = self.settings
        most = settings.BEFORE_LOGIN_MAX_BYTES
        if self.notifier is not None:
            await self.send_updates_until(self.reader.ready(), idling=False)
        self.waiting = True
        try:
            if not self.account:
                async with asyncio.timeout(self._login_until_s - time.monotonic()):
                    return await self.reader.command(most, most, most, self._request_literal)
            return await self.reader.command(
                settings.LINE_MAX_BYTES,
                settings.LITERALS_MAX_BYTES,
                options.message_max_bytes,
                self._request_literal,
                spool=self.spool,
                idle_s=options.idle_timeout_s,
            )
        except TimeoutError:
            reason = "Disconnected for inactivity" if self.account else "Login timed out"
            raise ByeError(reason) from None

    async def _request_literal(self) -> None:
        self.out.line("+ Ready for literal data")
        await self.out.flush()

    async def _one(self) -> None:
        """Read a command, run it, and send its tagged response."""
        tag = "*"
        try:
            pieces = await self._read()
            self.waiting = False
            if pieces == [b""]:
                raise BadError("Missing or invalid command tag")
            tag = self.tag = parser.tag_of(pieces)
            command = await parser.parse_paced(pieces, self.utf8)
            del pieces  # Free the literals.
            text = await self._do(command)
        except LiteralRefusedError as error:
            self._refuse(error.tag, error)
        except ByeError:
            raise
        except ImapError as error:
            self._refuse(tag, error)
            self._errors += isinstance(error, BadError)
            if self._errors > settings.ERRORS_MAX:
                raise ByeError("Too many invalid commands") from None
        except errors.AccountNotFoundError:
            raise ByeError(ACCOUNT_DELETED) from None
        except MailraftError as error:
            self._refuse(tag, of_store(error))
        else:
            self._errors = 0
            self._send_tagged(tag, f"OK {text}")
            self.shared.metrics.answers.labels("OK").inc()
            if self.afterwards is not None:
                await self.out.flush()
                then, self.afterwards = self.afterwards, None
                await then()

    def _send_tagged(self, tag: str, response: str) -> None:
        self._correct_highest_modseq()
        self.out.line(printable(tag), " ", response)
        if self.selected is not None and tag != "*":
            self.selected.exposed_modseq = 0
            if self.notifier is not None and self.selected.gone:
                self.changed.set()  # NOTIFY may send the expunges between commands.

    def _refuse(self, tag: str, error: ImapError) -> None:
        self._send_tagged(tag, f"{error.word} {error.response_text()}")
        outcome = error.code if error.code == "UNAVAILABLE" else error.word
        self.shared.metrics.answers.labels(outcome).inc()

    async def _do(self, command: c.Command) -> str:
        if not self.account and not isinstance(command, _BEFORE_LOGIN):
            raise BadError("Command is not allowed before login")
        began_s = time.monotonic()
        if self.selected is not None:
            self.selected.sole_changes = ()
        handler = self.shared.handlers[type(command)]
        if isinstance(command, c.Fetch):
            text = await self._run_fetch(handler(self, command), command.numbers.by_uid)
        else:
            text = await handler(self, command)
        # After NOTIFY, IDLE sends only the requested events (RFC 5465 section 4).
        filtered = isinstance(command, c.Idle) and self.notify_used
        if self.selected is not None and not isinstance(command, _READS) and not filtered:
            try:
                await self.send_updates(not isinstance(command, c.Store) or command.numbers.by_uid)
            except MailraftError:
                # The command has succeeded, and the next one sends the updates. NOOP has no
                # other purpose, so it fails.
                if isinstance(command, c.Noop):
                    raise
            removes = isinstance(command, c.Expunge | c.Replace) or (
                isinstance(command, c.Copy) and command.move
            )
            # RFC 7162 section 3.2.7 and RFC 6851 section 4.4 require this response code.
            if removes and "QRESYNC" in self.enabled:
                text = f"[HIGHESTMODSEQ {self.selected.synchronized_modseq}] {text}"
        if not isinstance(command, c.Idle):
            took = self.shared.metrics.commands.labels(
                type(command).__name__.removesuffix("Command")
            )
            took.observe(time.monotonic() - began_s)
        return text
