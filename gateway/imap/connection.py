"""The state and the command loop of one IMAP connection."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from mailraft.accounts.shares.received import ShareFinder
from mailraft.client import AsyncClient, Consistency, MailraftError, errors
from mailraft.gateway.common import keepalive
from mailraft.gateway.common.account_memory import AccountMemory
from mailraft.gateway.common.admission import GatewayAdmission
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import SpoolBudget
from mailraft.gateway.common.watching import ACCOUNT_DELETED, RETRY_S, AccountWatchRegistry
from mailraft.gateway.imap import settings
from mailraft.gateway.imap.grammar import commands as c
from mailraft.gateway.imap.grammar import parser
from mailraft.gateway.imap.grammar.output import ResponseWriter
from mailraft.gateway.imap.grammar.reader import CommandReader, CommandTooLargeError
from mailraft.gateway.imap.grammar.scanner import Piece
from mailraft.gateway.imap.mail_watch import MailWatch
from mailraft.gateway.imap.mailbox.context import AccountContext
from mailraft.gateway.imap.mailbox.indexes import MailboxIndexCache
from mailraft.gateway.imap.mailbox.recent import MailboxKey, RecentTracker
from mailraft.gateway.imap.mailbox.selected import SelectedMailbox
from mailraft.gateway.imap.sharing.namespaces import UserNamespaces
from mailraft.gateway.imap.sharing.outages import OwnerOutages
from mailraft.gateway.imap.sharing.watches import AccountKey, WatchedAccounts, WatchPool
from mailraft.gateway.imap.untagged import MailboxSession, Notifier
from mailraft.gateway.listeners.peer import RemoteClient, get_peer
from mailraft.gateway.mailboxes.imap_errors import (
    BadError,
    ByeError,
    ImapError,
    NoError,
    from_store_error,
    replace_unprintable,
)
from mailraft.gateway.mailboxes.read_ahead import DownloadBudget
from mailraft.gateway.sessions.login_state import LoginState, ProtocolLogins
from mailraft.v1 import change_pb2
from mailraft.wire.memory import MIB

if TYPE_CHECKING:
    from mailraft.gateway.auth.logins import AuthenticatedUser
    from mailraft.gateway.learning.recorder import LessonRecorder

Handler = Callable[["ImapConnection", Any], Awaitable[str]]
"""A function that runs one IMAP command and returns the text of its tagged OK response."""

# These commands read the changes of the mailbox before they respond, instead of afterwards.
_SENDS_UPDATES_FIRST = (c.FetchCommand, c.SearchCommand, c.ThreadCommand, c.SelectCommand)
# These commands hold pages of messages. The others are not refused for lack of memory.
_BULK_COMMANDS = (c.FetchCommand, c.SearchCommand, c.ThreadCommand, c.CopyCommand)
# Clients do not expect NO for these commands, and pipeline others that depend on their effects.
_NEVER_REFUSED = (c.CapabilityCommand, c.CloseCommand, c.EnableCommand, c.IdCommand, c.NoopCommand)
_COMMAND_BYTES = MIB // 2
_COMMAND_MEMORY = AccountMemory("imap_commands", 16 * MIB)
_BEFORE_LOGIN = (
    c.CapabilityCommand,
    c.NoopCommand,
    c.LogoutCommand,
    c.IdCommand,
    c.StartTlsCommand,
    c.AuthenticateCommand,
    c.LoginCommand,
)
# These commands work even if the selected mailbox is unavailable or no longer shared. All others
# begin with a check of the rights, because they may be answered from the gateway's cache.
_WITHOUT_SELECTED = (
    *(c.CapabilityCommand, c.IdCommand, c.LogoutCommand, c.NamespaceCommand, c.GetQuotaCommand),
    *(c.SelectCommand, c.CloseCommand, c.ListMailboxesCommand, c.StatusCommand, c.AppendCommand),
    *(c.CreateCommand, c.DeleteCommand, c.RenameCommand, c.SubscribeCommand, c.MyRightsCommand),
    *(c.SetAclCommand, c.DeleteAclCommand, c.GetAclCommand, c.ListRightsCommand),
)
# The signal that the user has left a group can be lost, so an idle session also checks its rights.
_RIGHTS_CHECK_INTERVAL_S = 120.0


@dataclass(frozen=True, slots=True)
class ImapServerState:
    """The clients, settings, caches and limits that all connections of an IMAP server share."""

    mail: AsyncClient
    logins: ProtocolLogins
    settings: settings.ImapOptions
    metrics: GatewayMetrics
    watching: AccountWatchRegistry  # This watches the account of each session, but not its mail.
    recent: RecentTracker
    indexes: MailboxIndexCache
    handlers: dict[type, Handler]
    spools: SpoolBudget
    lessons: LessonRecorder | None  # This is None if spam learning is disabled.
    shares: ShareFinder
    mail_watches: WatchPool  # These watch mailboxes and rights for IDLE and NOTIFY.
    share_watches: WatchPool  # These watch the documents that record a user's shares and groups.
    admission: GatewayAdmission
    # This holds the keywords in use in each selected mailbox, by account incarnation and mailbox.
    keywords: WeakValueDictionary[tuple[str, MailboxKey], set[str]] = field(
        default_factory=WeakValueDictionary
    )
    downloads: DownloadBudget = field(default_factory=DownloadBudget)
    outages: OwnerOutages = field(default_factory=OwnerOutages)


class ImapConnection(MailboxSession):
    """Reads and runs the commands of one IMAP client.

    `account` is empty until the client has logged in, and `personal` and `namespaces` are not set.
    """

    personal: AccountContext
    namespaces: UserNamespaces

    def __init__(
        self, shared: ImapServerState, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._seat = shared.admission.create_seat("imap")
        super().__init__(ResponseWriter(writer, shared.settings.write_timeout_s, self._seat))
        self.shared, self.settings = shared, shared.settings
        self.stream, self.reader = reader, CommandReader(reader)
        self.writer = writer
        self.changed = asyncio.Event()  # This event is set when the account may have changed.
        self.account, self.incarnation = "", ""
        self.ended = False
        self.tag = ""  # This is the tag of the running command.
        self._command_start_s, self.has_last_command_failed = 0.0, False
        # This is true while the server waits for input and no response is partly sent.
        self.waiting = False
        # This callback runs after the tagged response was sent, to start TLS or compression.
        self.after_response: Callable[[], Awaitable[None]] | None = None
        self._consecutive_errors = 0
        self._resources = ExitStack()  # These are released when the connection ends.
        self.login = LoginState(shared.logins, lambda: self.peer)
        self._resources.callback(self.login.release)
        self.mail_watch = MailWatch(shared.mail_watches, self.changed)
        self._share_watch = WatchedAccounts(shared.share_watches, self.changed)
        self._resources.callback(self.mail_watch.close)
        self._resources.callback(self.select, None)
        self._resources.callback(self.set_notifier, None)
        self._end_reason = ""  # This is set once the server has decided to close the connection.
        # This timeout is made to expire in order to interrupt a wait for the client.
        self._interrupt: asyncio.Timeout | None = None
        self.spool = shared.spools.open()  # The spool holds the literals of the running APPEND.

    @property
    def peer(self) -> RemoteClient:
        """The client, which a load balancer may have named in a PROXY header."""
        return get_peer(self.writer)

    @property
    def encrypted(self) -> bool:
        """Whether the connection is protected by TLS."""
        return self.peer.encrypted

    @property
    def utf8(self) -> bool:
        """Whether the client has enabled UTF-8 strings, with IMAP4rev2 or UTF8=ACCEPT."""
        return bool(self.enabled & {"IMAP4REV2", "UTF8=ACCEPT"})

    def log_in(self, user: AuthenticatedUser) -> None:
        """Enter the authenticated state for one incarnation of an account.

        Raises NoError if the user or the client address has too many connections.
        """
        self.login.start_session(user, self.end)
        self.account, self.incarnation = user.account_id, user.incarnation
        shared = self.shared
        self.personal = AccountContext(shared.mail, self.account, self.incarnation, shared.recent)
        shares = shared.shares.for_user(self.account, self.incarnation)
        self.namespaces = UserNamespaces(shared.mail, self.personal, shares, shared.outages)
        watch = self.shared.watching.watch(self.account, self.incarnation, self)
        self._resources.enter_context(watch)

    def select(self, selected: SelectedMailbox | None) -> None:
        """Change the selected mailbox, and watch the user's shares and groups for a shared one."""
        self.selected = selected
        is_shared = selected is not None and selected.owner.is_shared
        self._share_watch.replace([self.personal.key] if is_shared else [])

    def close_previous_mailbox(self) -> None:
        """Deselect the mailbox for a SELECT or EXAMINE command, even if that then fails."""
        self.updates.clear()
        if self.selected is not None:
            self.select(None)
            self.out.write_untagged("OK [CLOSED] Previous mailbox closed")

    def has_selected(self, owner: AccountContext, mailbox_id: str) -> bool:
        """Return whether a mailbox of the given account is the selected one."""
        selected = self.selected
        return selected is not None and (selected.owner.key, selected.mailbox_id) == (
            owner.key,
            mailbox_id,
        )

    def set_notifier(self, notifier: Notifier | None) -> None:
        """Replace the notifier of the previous NOTIFY command."""
        if self.notifier is not None:
            self.notifier.close()
        self.notifier, self.notify_used = notifier, True

    def account_changed(self, event: change_pb2.WatchResponse) -> None:
        """Wake the connection, because its account may have changed."""
        self.changed.set()

    def account_deleted(self) -> None:
        """Close the connection with BYE because its account was deleted."""
        self.end(ACCOUNT_DELETED)

    def account_unreachable(self) -> None:
        self.mail_watch.handle_own_outage()

    def account_recovered(self) -> None:
        self.mail_watch.handle_own_recovery()

    def end(self, reason: str) -> None:
        """Close the connection with a BYE response that gives the reason.

        An idle connection is closed at once, and any other after its running command.
        """
        if self.waiting and not self._end_reason and self._interrupt is not None:
            self._interrupt.reschedule(0)
        self._end_reason = reason
        self.changed.set()

    async def run(self, greeting: str) -> None:
        """Serve commands until the client or the server ends the connection."""
        try:
            with self._resources:
                await self._serve(greeting)
        except ByeError as error:
            self.out.write_untagged("BYE ", error.format_response_text())
        except asyncio.CancelledError:
            if self.waiting:
                self.out.write_unbuffered(b"* BYE Server shutting down\r\n")
            raise
        await self.out.flush()

    async def _serve(self, greeting: str) -> None:
        try:
            self.login.begin()
        except NoError as error:
            raise ByeError(error.text, error.code) from None
        self.out.write_untagged("OK ", greeting)
        try:
            async with asyncio.timeout(None) as self._interrupt:
                while not self.ended:
                    await self.out.flush()
                    if self._end_reason:
                        raise ByeError(self._end_reason)
                    with self.shared.spools.open(self.account) as self.spool:
                        await self._serve_command()
                    if self.reader.pending:  # Pipelined commands must not starve other clients.
                        await self.out.flush()
                        await asyncio.sleep(0)
        except TimeoutError:
            if self._end_reason:
                raise ByeError(self._end_reason) from None
            raise

    async def send_updates_until[T](self, client_input: Awaitable[T], idling: bool) -> T:
        """Send untagged updates as they occur until `client_input` completes; return its result."""
        self._seat.release()
        input_task = asyncio.ensure_future(client_input)
        deadline_s = time.monotonic() + self.settings.idle_timeout_s
        # A change must not postpone the keepalive, because it may cause no response.
        keepalive_due_s = time.monotonic() + keepalive.INTERVAL_S
        check_due_s = time.monotonic() + _RIGHTS_CHECK_INTERVAL_S
        try:
            self.mail_watch.resume(self._list_reported_accounts())
            while not input_task.done():
                if time.monotonic() >= deadline_s:
                    raise ByeError("Disconnected for inactivity")
                if time.monotonic() >= keepalive_due_s:
                    self.out.write_untagged("OK Still here")
                    keepalive_due_s = time.monotonic() + keepalive.INTERVAL_S
                await self.out.flush()
                change_task = asyncio.create_task(self.changed.wait())
                wait_s = min(keepalive_due_s, deadline_s) - time.monotonic()
                try:
                    self.waiting = True
                    await asyncio.wait(
                        (input_task, change_task), timeout=wait_s, return_when="FIRST_COMPLETED"
                    )
                    self.waiting = False
                finally:
                    change_task.cancel()
                if self._end_reason:
                    raise ByeError(self._end_reason)
                if self.mail_watch.take_outage_warning():
                    self.out.write_untagged("NO [UNAVAILABLE] New mail cannot be reported for now")
                elif self.mail_watch.must_disconnect:
                    # Clients ignore the warning, and another gateway may reach the account.
                    raise ByeError("New mail cannot be reported, please reconnect", "UNAVAILABLE")
                elif self.changed.is_set():
                    await self._send_unsolicited(idling)
                elif time.monotonic() >= check_due_s:
                    check_due_s = time.monotonic() + _RIGHTS_CHECK_INTERVAL_S
                    if self.selected is not None and self.selected.owner.is_shared:
                        self.changed.set()
            return input_task.result()
        finally:
            self.mail_watch.pause()
            # The stream allows one reader at a time, so the read must end before the next begins.
            if input_task.cancel():
                await asyncio.wait([input_task])
            if not input_task.cancelled():
                # The exception must be retrieved, or asyncio logs the disconnect as an error.
                input_task.exception()

    def _list_reported_accounts(self) -> set[AccountKey]:
        """Return the accounts whose changes the client expects without sending a command."""
        accounts = set()
        if self.notifier is not None:
            accounts.add(self.personal.key)
        if self.selected is not None:
            accounts.add(self.selected.owner.key)
        return accounts

    async def _send_unsolicited(self, idling: bool) -> None:
        try:
            with self._seat:
                # One change can wake up all connections of an account.
                await self._seat.wait(self.account, "updates")
                self.changed.clear()
                highest_modseq = await self._refresh_rights()
                if self.notifier is not None:
                    await self.notifier.send_events(idling)
                    self._correct_highest_modseq()
                elif self.selected is not None and not self.notify_used:
                    await self.send_updates(expunges=True, highest_modseq=highest_modseq)
        except MailraftError as error:
            if isinstance(error, errors.AccountNotFoundError):
                await self._verify_own_account()
            asyncio.get_running_loop().call_later(RETRY_S, self.changed.set)

    async def _verify_own_account(self) -> None:
        """Raise ByeError if a missing account is the user's own, and not that of another owner."""
        if not self.account:
            raise ByeError(ACCOUNT_DELETED)
        try:
            await self.personal.mail.get_account(self.account, consistency=Consistency.LEASE)
        except errors.AccountNotFoundError:
            raise ByeError(ACCOUNT_DELETED) from None
        except MailraftError:
            pass  # The watch of the account also detects its deletion.

    async def _read_command(self) -> list[Piece]:
        options = self.settings
        max_bytes = settings.BEFORE_LOGIN_MAX_BYTES
        if self.notifier is not None:
            await self.send_updates_until(self.reader.wait_for_input(), idling=False)
        self.waiting = True
        try:
            if not self.account:
                async with asyncio.timeout(self.login.remaining_s):
                    return await self.reader.read_command(
                        max_bytes, max_bytes, max_bytes, self._request_literal
                    )
            return await self.reader.read_command(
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
        self.out.write_line("+ Ready for literal data")
        await self.out.flush()

    async def _serve_command(self) -> None:
        """Read a command, run it, and send its tagged response."""
        self.tag = "*"
        try:
            pieces = await self._read_command()
            self.waiting = False
            if pieces == [b""]:
                raise BadError("Missing or invalid command tag")
            self.tag = parser.parse_tag(pieces)
            command = await parser.parse_paced(pieces, self.utf8)
            del pieces  # Free the literals.
            with self._seat, ExitStack() as reservations:
                await self._admit(command, reservations)
                text = await self._execute(command)
        except CommandTooLargeError as error:
            self._send_error(error.tag, error)
        except ByeError:
            raise
        except ImapError as error:
            self._send_error(self.tag, error)
            self._consecutive_errors += isinstance(error, BadError)
            if self._consecutive_errors > settings.INVALID_COMMANDS_MAX:
                raise ByeError("Too many invalid commands") from None
        except errors.AccountNotFoundError:
            await self._verify_own_account()
            self._send_error(self.tag, NoError("Mailbox does not exist", "NONEXISTENT"))
        except MailraftError as error:
            self._send_error(self.tag, from_store_error(error))
        else:
            self._send_ok(text)
            if self.after_response is not None:
                await self.out.flush()
                callback, self.after_response = self.after_response, None
                await callback()

    async def _admit(self, command: c.Command, reservations: ExitStack) -> None:
        """Take the seat and the memory of a command, or raise NoError."""
        # The login manager has a queue of its own, and a client can always leave.
        if not self.account or isinstance(command, c.LogoutCommand):
            return
        if isinstance(command, _NEVER_REFUSED):
            await self._seat.wait(self.account, type(command).__name__)
            return
        try:
            await self._seat.take(self.account, type(command).__name__, len(self.spool))
            if isinstance(command, _BULK_COMMANDS):
                reservations.enter_context(_COMMAND_MEMORY.hold(self.account, _COMMAND_BYTES))
        except errors.OverloadedError:
            self._apply_failure(command)
            raise NoError("The server is busy; try again later", "UNAVAILABLE") from None

    def _apply_failure(self, command: c.Command) -> None:
        """Keep pipelined commands from acting on the state that a refused one would replace."""
        if self.selected is None:
            return
        if isinstance(command, c.SelectCommand):  # RFC 9051 section 6.3.2
            self.close_previous_mailbox()
        elif isinstance(command, c.SearchCommand) and "SAVE" in (command.returned or ()):
            self.selected.saved = []  # RFC 5182 section 2.1

    def continue_with_pipelined_fetch(self, text: str, next_tag: str) -> None:
        """Complete the running FETCH with OK, and make the next buffered line the running one."""
        self._record_duration("Fetch")
        self._send_ok(text)
        if self._end_reason:
            raise ByeError(self._end_reason)
        self.reader.skip_line()
        self.tag, self._command_start_s = next_tag, time.monotonic()

    def _record_duration(self, name: str) -> None:
        self.shared.metrics.commands.labels(name).observe(time.monotonic() - self._command_start_s)

    def _send_ok(self, text: str) -> None:
        self._consecutive_errors, self.has_last_command_failed = 0, False
        self._send_tagged(self.tag, f"OK {text}")
        self.shared.metrics.responses.labels("OK").inc()

    def _send_tagged(self, tag: str, response: str) -> None:
        self._correct_highest_modseq()
        self.out.write_line(replace_unprintable(tag), " ", response)
        if self.selected is not None and tag != "*":
            self.selected.exposed_modseq = 0
            if self.notifier is not None and self.selected.pending_expunges:
                self.changed.set()  # NOTIFY may send the expunges between commands.

    def _send_error(self, tag: str, error: ImapError) -> None:
        self._send_tagged(tag, f"{error.status} {error.format_response_text()}")
        self.has_last_command_failed = True
        outcome = error.code if error.code == "UNAVAILABLE" else error.status
        self.shared.metrics.responses.labels(outcome).inc()

    async def _send_updates_after(self, command: c.Command, is_shared: bool) -> None:
        highest_modseq = 0
        try:
            if is_shared and isinstance(command, (*_WITHOUT_SELECTED, c.IdleCommand)):
                try:
                    highest_modseq = await asyncio.wait_for(
                        self._refresh_rights(), settings.OWNER_TIMEOUT_S
                    )
                except TimeoutError:
                    return
            expunges = not isinstance(command, c.StoreCommand) or command.numbers.by_uid
            await self.send_updates(expunges, highest_modseq=highest_modseq)
        except ByeError as error:
            if not is_shared:
                raise
            self.end(error.text)  # The client must first learn that its command has succeeded.
        except MailraftError:
            # The command has succeeded, and the next one sends the updates. NOOP has no other
            # purpose, so it fails.
            if isinstance(command, c.NoopCommand):
                raise

    async def _execute(self, command: c.Command) -> str:
        if not self.account and not isinstance(command, _BEFORE_LOGIN):
            raise BadError("Command is not allowed before login")
        self._command_start_s = time.monotonic()
        if self.selected is not None:
            self.selected.sole_changes = None
            if self.selected.owner.is_shared and not isinstance(command, _WITHOUT_SELECTED):
                await self._refresh_rights()
        handler = self.shared.handlers[type(command)]
        if isinstance(command, c.FetchCommand):
            text = await self._run_fetch(handler(self, command), command.numbers.by_uid)
        else:
            text = await handler(self, command)
        # After NOTIFY, IDLE sends only the requested events (RFC 5465 section 4).
        filtered = isinstance(command, c.IdleCommand) and self.notify_used
        if (
            self.selected is not None
            and not isinstance(command, _SENDS_UPDATES_FIRST)
            and not filtered
        ):
            await self._send_updates_after(command, self.selected.owner.is_shared)
            removes = isinstance(command, c.ExpungeCommand | c.ReplaceCommand) or (
                isinstance(command, c.CopyCommand) and command.move
            )
            # RFC 7162 section 3.2.7 and RFC 6851 section 4.4 require this response code.
            if removes and "QRESYNC" in self.enabled:
                text = f"[HIGHESTMODSEQ {self.selected.synchronized_modseq}] {text}"
        if not isinstance(command, c.IdleCommand):
            self._record_duration(type(command).__name__.removesuffix("Command"))
        return text
