"""One connection: its state, and the loop that takes a command after the other."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from mailraft.client import AsyncClient, MailraftError
from mailraft.gateway.imap import settings
from mailraft.gateway.imap.errors import BadError, ByeError, ImapError, NoError, of_store
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import parser
from mailraft.gateway.imap.grammar.output import Output
from mailraft.gateway.imap.grammar.reader import CommandReader, LiteralRefusedError
from mailraft.gateway.imap.limits import ConnectionLimit
from mailraft.gateway.imap.mailbox import flags, uids
from mailraft.gateway.imap.mailbox.indexes import Indexes
from mailraft.gateway.imap.mailbox.recent import Key, Recent
from mailraft.gateway.imap.mailbox.selected import Selected
from mailraft.gateway.imap.search.updates import Updates
from mailraft.gateway.imap.watching import AGAIN_S, Watching
from mailraft.gateway.metrics import GatewayMetrics

if TYPE_CHECKING:
    from mailraft.gateway.logins import Logins

T = TypeVar("T")
Handler = Callable[["Connection", Any], Awaitable[str]]
"""Does a command; what is said behind OK."""

# Begin with what is new, so that their answers show it.
_READS = (c.Fetch, c.Search, c.Thread, c.Select)
# Sequence numbers must not change while one of these is answered (RFC 9051 section 7.5.1).
_KEEPS_NUMBERS = (c.Fetch, c.Store, c.Search, c.Thread)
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
    # The keywords in use in each selected mailbox, by incarnation and mailbox.
    keywords: WeakValueDictionary[tuple[str, Key], set[str]] = field(
        default_factory=WeakValueDictionary
    )


class Notifier(Protocol):
    """What a client wants to be told without asking (NOTIFY)."""

    async def tell(self, idling: bool) -> None:
        """The account has changed."""

    async def tell_arrived(self, arrived: uids.Ranges) -> None:
        """These came into the open mailbox."""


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
        self._resources = ExitStack()  # Released when the connection ends.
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
        self.recent = shared.recent.for_incarnation(incarnation)

    def mailbox(self) -> Selected:
        """The open one. Raises BadError without."""
        if self.selected is None:
            raise BadError("Select a mailbox first")
        return self.selected

    def writable(self) -> Selected:
        """The open one, if it was not opened to be read alone."""
        selected = self.mailbox()
        if selected.read_only:
            raise NoError("This mailbox is open for reading alone", "READ-ONLY")
        return selected

    def enable_condstore(self) -> None:
        """A command that speaks of MODSEQs enables them (RFC 7162 section 3.1)."""
        if "CONDSTORE" not in self.enabled:
            self.enabled.add("CONDSTORE")
            if self.selected is not None:
                self.out.untagged(f"OK [HIGHESTMODSEQ {self.selected.modseq}] The last change")

    async def run(self, greeting: str) -> None:
        """Until the client goes, or has to."""
        self.out.untagged("OK ", greeting)
        try:
            while not self.ended:
                await self.out.flush()
                await self._one()
                if self.reader.pending:  # commands sent ahead must not hold up other connections
                    await self.out.flush()
                    await asyncio.sleep(0)
            await self.out.flush()
        except ByeError as error:
            self.out.untagged("BYE ", _text(error))
            await self.out.flush()
        except asyncio.CancelledError:
            if self.waiting:
                self.writer.write(b"* BYE The server stops\r\n")
            raise
        finally:
            self._resources.close()
            self.shared.watching.remove(self.account, self.changed)

    async def telling_until(self, said: Awaitable[T], idling: bool) -> T:
        """Tells news as they come, until the client has said something."""
        self.shared.watching.add(self.account, self.changed)
        done = asyncio.ensure_future(said)
        end_s = time.monotonic() + self.settings.idle_timeout_s
        try:
            while not done.done():
                if time.monotonic() >= end_s:
                    raise ByeError("Nothing was said for too long")
                await self.out.flush()
                woken = asyncio.create_task(self.changed.wait())
                wait_s = min(_SAY_SOMETHING_S, end_s - time.monotonic())
                try:
                    self.waiting = True
                    await asyncio.wait((done, woken), timeout=wait_s, return_when="FIRST_COMPLETED")
                    self.waiting = False
                finally:
                    woken.cancel()
                if self.changed.is_set():
                    await self._tell_unasked(idling)
                elif not done.done():
                    self.out.untagged("OK Still here")
            return done.result()
        finally:
            if not done.cancel():
                done.exception()  # seen: the client went while news were told

    async def _tell_unasked(self, idling: bool) -> None:
        self.changed.clear()
        try:
            if self.notifier is not None:
                await self.notifier.tell(idling)
            elif self.selected is not None:
                await self.tell_news(expunges=True)
        except MailraftError:
            asyncio.get_running_loop().call_later(AGAIN_S, self.changed.set)

    async def _read(self) -> list[bytes]:
        options = self.settings
        most = settings.BEFORE_LOGIN_MAX_BYTES
        if self.notifier is not None:
            await self.telling_until(self.reader.ready(), idling=False)
        try:
            if not self.account:
                async with asyncio.timeout(self._login_until_s - time.monotonic()):
                    return await self.reader.command(most, most, most, self._go_on)
            async with asyncio.timeout(options.idle_timeout_s):
                return await self.reader.command(
                    settings.LINE_MAX_BYTES,
                    settings.LITERALS_MAX_BYTES,
                    min(settings.APPENDED_MAX_BYTES, 2 * options.message_max_bytes),
                    self._go_on,
                )
        except TimeoutError:
            why = "Nothing was said" if self.account else "Nobody logged in"
            raise ByeError(f"{why} for too long") from None

    async def _go_on(self) -> None:
        self.out.line("+ Go on")
        await self.out.flush()

    async def _one(self) -> None:
        """Reads a command, does it, and says how it ended."""
        tag = "*"
        try:
            self.waiting = True
            pieces = await self._read()
            self.waiting = False
            if pieces == [b""]:
                raise BadError("A command begins with a tag")
            tag = self.tag = parser.tag_of(pieces)
            command = parser.parse(pieces, self.utf8)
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
                raise ByeError("Too many commands that cannot be understood") from None
        except MailraftError as error:
            self._refuse(tag, of_store(error))
        else:
            self._errors = 0
            self.out.line(tag, " OK ", text)
            self.shared.metrics.answers.labels("OK").inc()
            if self.afterwards is not None:
                await self.out.flush()
                then, self.afterwards = self.afterwards, None
                await then()

    def _refuse(self, tag: str, error: ImapError) -> None:
        self.out.line(tag, f" {error.word} ", _text(error))
        outcome = error.code if error.code == "UNAVAILABLE" else error.word
        self.shared.metrics.answers.labels(outcome).inc()

    async def _do(self, command: c.Command) -> str:
        allowed = (c.Capability, c.Noop, c.Logout, c.Id, c.StartTls, c.Authenticate, c.Login)
        if not self.account and not isinstance(command, allowed):
            raise BadError("Log in first")
        began_s = time.monotonic()
        if self.selected is not None:
            self.selected.known = None
        text = await self.shared.handlers[type(command)](self, command)
        if self.selected is not None and not isinstance(command, _READS):
            try:
                await self.tell_news(expunges=not isinstance(command, _KEEPS_NUMBERS))
            except MailraftError:
                # What the command did is done, and the next one tells the news. Who asks for
                # nothing else has to hear that there is no answer.
                if isinstance(command, c.Noop):
                    raise
            else:
                if isinstance(command, c.Expunge) and "QRESYNC" in self.enabled:
                    text = f"[HIGHESTMODSEQ {self.selected.modseq}] {text}"
        if not isinstance(command, c.Idle):
            took = self.shared.metrics.commands.labels(type(command).__name__)
            took.observe(time.monotonic() - began_s)
        return text

    async def tell_news(self, expunges: bool) -> None:
        """What changed in the open mailbox. expunges: sequence numbers may change now."""
        selected = self.mailbox()
        news = await selected.news(self.mail)
        self.tell_keywords(selected.met_keywords)
        selected.gone = uids.joined([*selected.gone, *news.vanished])
        if expunges and selected.gone:
            self.tell_vanished(selected.gone)
            selected.gone = []
        if news.arrived:
            selected.map.add(news.arrived)
            self.out.untagged(f"{len(selected.map)} EXISTS")
        self.tell_recent(news.arrived)
        for change in news.changed:
            if number := selected.map.number(change.uid):
                told = selected.flags_of(change.uid, change.keywords, change.deleted)
                self.tell_flags(number, change.uid, told, change.modseq)
                await self.out.room()
        await self.updates.tell_news(selected, news)
        if news.arrived and self.notifier is not None:
            await self.notifier.tell_arrived(news.arrived)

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

    def tell_vanished(self, ranges: uids.Ranges) -> None:
        """Messages that are no more; from the last on, so that the other numbers hold."""
        selected = self.mailbox()
        self.updates.tell_vanished(selected, ranges)
        if "QRESYNC" in self.enabled:
            self.out.untagged("VANISHED ", uids.written(ranges))
        else:
            for uid in reversed(list(uids.each(ranges))):
                self.out.untagged(f"{selected.map.number(uid)} EXPUNGE")
        selected.map.remove(ranges)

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


def _text(error: ImapError) -> str:
    """On one line, whatever of the client's words it has."""
    text = " ".join(error.text.split()).encode("ascii", "replace").decode()
    return f"[{error.code}] {text}" if error.code else text
