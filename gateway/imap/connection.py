"""One connection: its state, and the loop that takes a command after the other."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from mailraft.client import AsyncClient, MailraftError, errors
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
from mailraft.gateway.imap.mailbox import flags, uids
from mailraft.gateway.imap.mailbox.indexes import Indexes
from mailraft.gateway.imap.mailbox.recent import Key, Recent
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.search.updates import Updates
from mailraft.gateway.imap.watching import RETRY_S, Watching
from mailraft.gateway.metrics import GatewayMetrics
from mailraft.gateway.pacing import paced
from mailraft.gateway.spool import SpoolBudget
from mailraft.v1 import change_pb2

if TYPE_CHECKING:
    from mailraft.gateway.logins import Logins

T = TypeVar("T")
Handler = Callable[["Connection", Any], Awaitable[str]]
"""Does a command; what is said behind OK."""

# These commands read the changes of the mailbox before they respond, instead of afterwards.
_READS = (c.Fetch, c.Search, c.Thread, c.Select)
_BEFORE_LOGIN = (c.Capability, c.Noop, c.Logout, c.Id, c.StartTls, c.Authenticate, c.Login)
# Routers on the way forget connections on which nothing is said.
_SAY_SOMETHING_S = 120.0


@dataclass(frozen=True, slots=True)
class Shared:
    """The state that all connections of a server share."""

    mail: AsyncClient
    logins: Logins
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
    # The keywords in use in each selected mailbox, by incarnation and mailbox.
    keywords: WeakValueDictionary[tuple[str, Key], set[str]] = field(
        default_factory=WeakValueDictionary
    )


class Notifier(Protocol):
    """Sends the events that a client has requested with NOTIFY."""

    async def send_events(self, idling: bool) -> None:
        """Send the events that occurred since the last call."""

    async def send_new_messages(self, arrived: uids.Ranges) -> None:
        """Send the requested data of messages that arrived in the selected mailbox."""


class Connection:
    """account: "" before the login. selected: None without a mailbox."""

    def __init__(
        self, shared: Shared, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.shared, self.mail = shared, shared.mail
        self.settings, self.recent = shared.settings, shared.recent
        self.stream, self.reader = reader, CommandReader(reader)
        self.writer, self.out = writer, Output(writer, self.settings.write_timeout_s)
        self.updates = Updates(self.mail, self.out)
        self.notifier: Notifier | None = None
        self.changed = asyncio.Event()  # the account may have, once it is watched
        self.account, self.incarnation, self.failed_logins = "", "", 0
        self.selected: Selected | None = None
        self.enabled: set[str] = set()
        self.ended = False
        self.tag = ""  # of the command that runs
        self.waiting = False  # for the client: nothing is said by halves
        # What has to wait until the client has the answer: how both talk changes with it.
        self.afterwards: Callable[[], Awaitable[None]] | None = None
        self._errors = 0
        self._defer_fetch_responses = False
        self._resources = ExitStack()  # Released when the connection ends.
        self._before_login = self._resources.enter_context(ExitStack())
        self._deleted = False
        self._interrupt: asyncio.Timeout | None = None  # Expires to end a wait for the client.
        self.spool = shared.spools.open()  # Holds the literals of the running APPEND.
        self._login_until_s = time.monotonic() + self.settings.login_timeout_s

    @property
    def encrypted(self) -> bool:
        """Whether TLS is on."""
        return self.writer.get_extra_info("ssl_object") is not None

    @property
    def utf8(self) -> bool:
        """Names and texts as UTF-8, since the client said that it can read them."""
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
        self.mail = shared.mail.for_incarnation(account_id, incarnation)
        self.updates = Updates(self.mail, self.out)
        self.recent = shared.recent.for_incarnation(incarnation)
        self._resources.enter_context(shared.watching.watch(account_id, incarnation, self))

    def mailbox(self) -> Selected:
        """The open one. Raises BadError without."""
        if self.selected is None:
            raise BadError("Select a mailbox first")
        return self.selected

    def writable(self) -> Selected:
        """The open one, if it was not opened to be read alone."""
        selected = self.mailbox()
        if selected.read_only:
            raise NoError("Mailbox is read-only", "READ-ONLY")
        return selected

    def enable_condstore(self) -> None:
        """A command that speaks of MODSEQs enables them (RFC 7162 section 3.1)."""
        if "CONDSTORE" not in self.enabled:
            self.enabled.add("CONDSTORE")
            if self.selected is not None:
                self.send_highest_modseq()

    def account_deleted(self) -> None:
        """End the connection with BYE: now if it is idle, or else after the running command."""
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
            if self.waiting and not self.out.compressed:
                self.writer.write(b"* BYE Server shutting down\r\n")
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

    async def telling_until(self, said: Awaitable[T], idling: bool) -> T:
        """Send updates as they occur, until the client's input is complete."""
        done = asyncio.ensure_future(said)
        end_s = time.monotonic() + self.settings.idle_timeout_s
        try:
            while not done.done():
                if time.monotonic() >= end_s:
                    raise ByeError("Disconnected for inactivity")
                await self.out.flush()
                woken = asyncio.create_task(self.changed.wait())
                wait_s = min(_SAY_SOMETHING_S, end_s - time.monotonic())
                try:
                    self.waiting = True
                    await asyncio.wait((done, woken), timeout=wait_s, return_when="FIRST_COMPLETED")
                    self.waiting = False
                finally:
                    woken.cancel()
                if self._deleted:
                    raise ByeError(ACCOUNT_DELETED)
                if self.changed.is_set():
                    await self._tell_unasked(idling)
                elif not done.done():
                    self.out.untagged("OK Still here")
            return done.result()
        finally:
            # The stream allows one reader at a time, so the read must end before the next begins.
            if done.cancel():
                await asyncio.wait([done])
            if not done.cancelled():
                done.exception()  # Retrieve it, or asyncio logs a disconnect as an error.

    async def _tell_unasked(self, idling: bool) -> None:
        self.changed.clear()
        try:
            if self.notifier is not None:
                await self.notifier.send_events(idling)
                self._correct_highest_modseq()
            elif self.selected is not None:
                await self.tell_news(expunges=True)
        except errors.AccountNotFoundError:
            raise ByeError(ACCOUNT_DELETED) from None
        except MailraftError:
            asyncio.get_running_loop().call_later(RETRY_S, self.changed.set)

    async def _read(self) -> list[Piece]:
        options = self.settings
        most = settings.BEFORE_LOGIN_MAX_BYTES
        if self.notifier is not None:
            await self.telling_until(self.reader.ready(), idling=False)
        self.waiting = True
        try:
            if not self.account:
                async with asyncio.timeout(self._login_until_s - time.monotonic()):
                    return await self.reader.command(most, most, most, self._go_on)
            return await self.reader.command(
                settings.LINE_MAX_BYTES,
                settings.LITERALS_MAX_BYTES,
                options.message_max_bytes,
                self._go_on,
                spool=self.spool,
                idle_s=options.idle_timeout_s,
            )
        except TimeoutError:
            reason = "Disconnected for inactivity" if self.account else "Login timed out"
            raise ByeError(reason) from None

    async def _go_on(self) -> None:
        self.out.line("+ Ready for literal data")
        await self.out.flush()

    async def _one(self) -> None:
        """Reads a command, does it, and says how it ended."""
        tag = "*"
        try:
            pieces = await self._read()
            self.waiting = False
            if pieces == [b""]:
                raise BadError("A command begins with a tag")
            tag = self.tag = parser.tag_of(pieces)
            command = await parser.parse_paced(pieces, self.utf8)
            del pieces  # of an APPEND it is large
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
            raise BadError("Log in first")
        began_s = time.monotonic()
        if self.selected is not None:
            self.selected.known = None
        handler = self.shared.handlers[type(command)]
        if isinstance(command, c.Fetch):
            text = await self._fetch(handler, command)
        else:
            text = await handler(self, command)
        if self.account and not self.incarnation:
            self.log_in(self.account, (await self.mail.get_account(self.account)).incarnation)
        if self.selected is not None and not isinstance(command, _READS):
            try:
                await self.tell_news(not isinstance(command, c.Store) or command.numbers.by_uid)
            except MailraftError:
                # The command has succeeded, and the next one sends the updates. NOOP has no
                # other purpose, so it fails.
                if isinstance(command, c.Noop):
                    raise
            removes = isinstance(command, c.Expunge | c.Replace) or (
                isinstance(command, c.Copy) and command.move
            )
            if removes and "QRESYNC" in self.enabled:  # RFC 7162, 3.2.7 and RFC 6851, 4.4
                text = f"[HIGHESTMODSEQ {self.selected.synchronized_modseq}] {text}"
        if not isinstance(command, c.Idle):
            took = self.shared.metrics.commands.labels(type(command).__name__)
            took.observe(time.monotonic() - began_s)
        return text

    async def _fetch(self, handler: Handler, command: c.Fetch) -> str:
        """Run a FETCH, and send unsolicited FETCH responses after the requested ones.

        Some clients, such as getmail, take the first FETCH response for the one they requested.
        """
        selected = self.mailbox()
        self._defer_fetch_responses = True
        try:
            text = await handler(self, command)
        finally:
            self._defer_fetch_responses = False
        selected.drop_superseded_flags()
        with suppress(MailraftError):  # The next command sends what is still pending.
            if selected.pending_flags and selected.exposed_modseq > selected.modseq:
                # The FETCH has sent newer flags, which the pending ones must not overwrite.
                await self.tell_news(expunges=command.numbers.by_uid)
            else:
                await self._send_pending_fetch_responses()
        return text

    async def tell_news(self, expunges: bool, *, flag_changes: bool = True) -> None:
        """Read the changes of the selected mailbox and send the untagged responses for them.

        Expunges and flag changes that are not allowed now stay pending for a later call.
        """
        selected = self.mailbox()
        news = await selected.news(self.mail)
        self.tell_keywords(selected.met_keywords)
        selected.gone = uids.added(selected.gone, news.vanished)
        async for change in paced(news.changed):
            selected.pending_flags[change.uid] = change
        if expunges and selected.gone:
            await self._send_expunges()
        if not selected.gone:
            selected.expunges_modseq = selected.modseq
        if news.arrived:
            selected.map.add(news.arrived)
            self.out.untagged(f"{len(selected.map)} EXISTS")
        self.tell_recent(news.arrived)
        selected.pending_arrivals = uids.added(selected.pending_arrivals, news.arrived)
        if not self._defer_fetch_responses:
            await self._send_pending_fetch_responses(flag_changes)
        await self.updates.tell_news(selected, news)

    async def _send_pending_fetch_responses(self, flag_changes: bool = True) -> None:
        selected = self.mailbox()
        selected.drop_superseded_flags()
        if flag_changes:
            pending, selected.pending_flags = selected.pending_flags, {}
            await self.send_flag_changes(pending.values())
        if not selected.pending_flags:
            selected.flags_modseq = selected.modseq
        arrived, selected.pending_arrivals = selected.pending_arrivals, []
        if arrived and self.notifier is not None:
            await self.notifier.send_new_messages(uids.common(arrived, selected.map.ranges))

    async def send_flag_changes(self, changes: Iterable[change_pb2.MailboxChange]) -> None:
        """Send a FETCH response for each changed message that the client knows."""
        selected = self.mailbox()
        async for change in paced(changes):
            if number := selected.map.number(change.uid):
                names = selected.flags_of(change.uid, change.keywords, change.deleted)
                self.tell_flags(number, change.uid, names, change.modseq)
                await self.out.room()

    async def _send_expunges(self) -> None:
        selected = self.mailbox()
        gone, selected.gone = selected.gone, []
        self.updates.tell_vanished(selected, gone)
        if "QRESYNC" in self.enabled:
            self.out.untagged("VANISHED ", uids.written(gone))
        else:
            # In descending order, each response leaves the remaining sequence numbers valid.
            descending = (uid for first, last in gone[::-1] for uid in range(last, first - 1, -1))
            async for uid in paced(descending):
                self.out.untagged(f"{selected.map.number(uid)} EXPUNGE")
                await self.out.room()
        selected.map.remove(gone)

    def _correct_highest_modseq(self) -> None:
        """Lower the client's HIGHESTMODSEQ if a response carried a MODSEQ above an unsent change.

        The client would otherwise skip that change when it resynchronizes (RFC 7162 section 3.2).
        """
        selected = self.selected
        if selected is not None and "CONDSTORE" in self.enabled:
            selected.drop_superseded_flags()
            if selected.exposed_modseq > selected.synchronized_modseq:
                self.send_highest_modseq()

    def send_highest_modseq(self) -> None:
        """Send the MODSEQ up to which the client has received all changes."""
        self.out.untagged(f"OK [HIGHESTMODSEQ {self.mailbox().synchronized_modseq}] Highest")

    def tell_recent(self, arrived: uids.Ranges) -> None:
        """How many nobody else has, of these and those before, if the client knows the flag."""
        selected = self.mailbox()
        if "IMAP4REV2" in self.enabled:
            return
        if arrived:
            first = self.recent.first(selected.key, arrived[0][0])
            new = uids.common(arrived, [(first, selected.uid_next - 1)])
            if not selected.read_only:
                self.recent.claim(selected.key, selected.uid_next)
            selected.recent = uids.joined([*selected.recent, *new])
        known = uids.common(selected.recent, selected.map.ranges)
        if arrived or known != selected.recent:
            self.out.untagged(f"{uids.count(known)} RECENT")
        selected.recent = known

    def tell_flags(
        self, number: int, uid: int, told: list[str], modseq: int, *, by_uid: bool = False
    ) -> None:
        """An answer FETCH with the flags of a message. by_uid: a command about UIDs asks."""
        self.tell_keywords(told)
        items = f"FLAGS ({' '.join(told)})"
        if by_uid or self.notifier or self.enabled & {"CONDSTORE", "IMAP4REV2"}:
            items = f"UID {uid} {items}"
        if "CONDSTORE" in self.enabled:
            items += f" MODSEQ ({modseq})"
            self.mailbox().note_modseq(modseq)
        self.out.untagged(f"{number} FETCH ({items})")

    def tell_keywords(self, told: Iterable[str]) -> None:
        """Before a keyword is used first, all that there are (RFC 9051 section 7.3.5)."""
        selected = self.mailbox()
        new = flags.own(told) - selected.keywords
        if new:
            selected.meet(new)
            selected.keywords |= new
            self.tell_all_flags()

    def tell_all_flags(self) -> None:
        """FLAGS and PERMANENTFLAGS."""
        selected = self.mailbox()
        known = " ".join([*flags.SYSTEM.values(), flags.DELETED, *sorted(selected.keywords)])
        self.out.untagged(f"FLAGS ({known})")
        permanent = "" if selected.read_only else f"{known} \\*"
        self.out.untagged(f"OK [PERMANENTFLAGS ({permanent})] Flags that stay")
