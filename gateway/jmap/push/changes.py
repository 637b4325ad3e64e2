"""Finds the new states of a user's accounts for every kind of push (RFC 8620 section 7.1)."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Final, NamedTuple

from mailraft.accounts.shares.names import is_group_account
from mailraft.accounts.submissions.records import RECORDS_PREFIX
from mailraft.client import errors
from mailraft.common.concurrency import run_concurrently
from mailraft.gateway.common.admission import CommandSeat
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.account import JmapAccount
from mailraft.gateway.jmap.core.call import JmapContext, MethodCall
from mailraft.gateway.jmap.core.errors import MethodError
from mailraft.gateway.jmap.core.reading import LoggedType
from mailraft.gateway.jmap.core.values import hash_json, split_batches
from mailraft.gateway.jmap.methods import identities, vacation
from mailraft.gateway.jmap.methods.email_ids import list_mailbox_ids
from mailraft.gateway.jmap.methods.mailboxes import MailboxType
from mailraft.gateway.jmap.methods.quotas import QuotaType
from mailraft.gateway.jmap.subscriptions.topics import ChangedStates
from mailraft.v1 import change_pb2, common_pb2, mailbox_pb2, message_pb2, message_service_pb2
from mailraft.wire.documents import IDENTITIES, SHARE_POINTERS, SHARE_VIEWS, get_kind
from mailraft.wire.limits import MESSAGES_PER_COMMAND_MAX, PAGE_SIZE_MAX

_RETRY_S: Final = 2.0
_ACCOUNT_TIMEOUT_S: Final = 5.0
_CONCURRENT_ACCOUNTS_MAX: Final = 8
_CAPABILITIES: Final = {
    **dict.fromkeys(("Mailbox", "Thread", "Email", "EmailDelivery"), limits.MAIL),
    **dict.fromkeys(("Identity", "EmailSubmission"), limits.SUBMISSION),
    "VacationResponse": limits.VACATION,
    "Quota": limits.QUOTA,
}
_OBJECT_TYPES: Final = {
    common_pb2.OBJECT_TYPE_MAILBOX: "Mailbox",
    common_pb2.OBJECT_TYPE_MESSAGE: "Email",
}
_DOCUMENT_TYPES: Final = {
    IDENTITIES.prefix: "Identity",
    RECORDS_PREFIX: "EmailSubmission",
    vacation.PREFIX: "VacationResponse",
}
_TYPES_WITH_DIGEST: Final[Mapping[str, Callable[[MethodCall], LoggedType]]] = {
    "Mailbox": MailboxType,
    "Identity": identities.IdentityType,
}
_AUTHORED_ROLES: Final = (common_pb2.MAILBOX_ROLE_DRAFTS, common_pb2.MAILBOX_ROLE_SENT)
_SHARES: Final = "shares"  # Among the changed types, this stands for the records of shares.


def select_types(names: Collection[object] | None) -> frozenset[str]:
    """Return the types that can be pushed among some names, or all of them for None."""
    return frozenset(each for each in _CAPABILITIES if names is None or each in names)


class AccountPosition(NamedTuple):
    """The states of an account up to which its changes have been collected."""

    token: str = ""
    quota_state: str = ""
    # This covers the rights and subscriptions of a delegate, which change no mailbox.
    share_digest: str = ""


class _AccountSignal:
    """An AccountWatcher that calls a function. The event is None if the account was deleted."""

    def __init__(
        self,
        notify: Callable[[change_pb2.WatchResponse | None], None],
        on_outage: Callable[[], None] = lambda: None,
    ) -> None:
        self._notify = notify
        self._on_outage = on_outage

    def account_changed(self, event: change_pb2.WatchResponse) -> None:
        self._notify(event)

    def account_deleted(self) -> None:
        self._notify(None)

    def account_unreachable(self) -> None:
        self._on_outage()

    def account_recovered(self) -> None:
        """Do nothing, because the resumed watch reports the changes of the meantime."""


class ChangeFollower:
    """Follows the accounts of one user, until `close` is called.

    It also watches the user's groups, and the owners to which the user has a pointer but no full
    access. The pointer is written before the grant, so it alone does not reveal a new share.
    """

    def __init__(
        self, context: JmapContext, watching: AccountWatchRegistry, seat: CommandSeat
    ) -> None:
        self.is_closed = False
        # This is called while the changes of the user's own account cannot be followed.
        self.on_outage: Callable[[], None] = lambda: None
        self.positions: dict[str, AccountPosition] = {}
        self._seat = seat
        self._wakeup = asyncio.Event()
        self._context = context
        self._user = context.user
        self._watching = watching
        self._watches: dict[str, ExitStack] = {}
        self._source_watches: dict[tuple[str, str], ExitStack] = {}  # By name and incarnation.
        self._outdated: set[str] = set()  # These accounts must be read again.
        self._outdated_sources: set[str] = set()  # These accounts may have granted a share.
        self._visited = set(self._user.accounts)
        self._retry_due_s = math.inf

    @property
    def push_state(self) -> str:
        """A string that stands for the states of all accounts."""
        return hash_json(sorted(self.positions.items()))

    def close(self) -> None:
        """End the watches, and let `wait` return."""
        self.is_closed = True
        self._wakeup.set()
        for watch in (*self._watches.values(), *self._source_watches.values()):
            watch.close()

    async def start(self, types: frozenset[str], push_state: str | None) -> None:
        """Read the current states. A client that has missed a change will receive all of them."""
        self.mark_all()
        await self.collect(types & {"Quota"})
        if push_state not in (None, self.push_state):
            self.rewind({})

    def rewind(self, positions: Mapping[str, AccountPosition]) -> None:
        """Collect the changes after some positions, and all states of the other accounts."""
        self.positions = dict(positions)
        self.mark_all()

    def mark_all(self) -> None:
        """Read every account again, in case a watch has missed a change."""
        self._mark(*self._user.accounts, *self._watches, *self.positions)

    async def wait(self, timeout_s: float) -> None:
        """Return when there may be changes to collect, and at the latest after a timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(min(timeout_s, self._retry_due_s - time.monotonic())):
                await self._wakeup.wait()

    async def collect(self, types: frozenset[str]) -> ChangedStates:
        """Return the new states of those types that have changed since the last call."""
        is_due = self._wakeup.is_set() or time.monotonic() >= self._retry_due_s
        if self.is_closed or not is_due:
            return {}
        changed: ChangedStates = {}
        with self._seat:
            await self._seat.wait(self._user.own.name, "push")
            account_ids = sorted(self._outdated)
            self._outdated.clear()
            self._wakeup.clear()
            self._retry_due_s = math.inf
            steps = [partial(self._find_shares)]
            steps += (partial(self._collect_account, e, types, changed) for e in account_ids)
            await run_concurrently(steps, _CONCURRENT_ACCOUNTS_MAX)
        return changed

    def _mark(self, *account_ids: str) -> None:
        self._outdated.update(account_ids)
        self._wakeup.set()

    def _handle_outage(self, name: str) -> None:
        # The outage of a shared account must not cost the user the events of all others.
        if name == self._user.own.name:
            # The registry is iterating over its watchers, so none may leave now.
            asyncio.get_running_loop().call_soon(self.on_outage)

    def _mark_source(self, name: str) -> None:
        self._outdated_sources.add(name)
        self._wakeup.set()

    async def _collect_account(
        self, account_id: str, types: frozenset[str], changed: ChangedStates
    ) -> None:
        try:
            # The outage of one account must not hold back the events of the others.
            async with asyncio.timeout(_ACCOUNT_TIMEOUT_S):
                account = await self._user.open_account(account_id)
                if states := await self._advance(account, types):
                    changed[account_id] = states
        except MethodError:  # The user has lost the account.
            self._watches.pop(account_id, ExitStack()).close()
            self.positions.pop(account_id, None)
            self._wakeup.set()  # Its owner must now be watched for a new grant.
        except errors.MailraftError, TimeoutError:
            self._outdated.add(account_id)
            self._retry_due_s = time.monotonic() + _RETRY_S

    async def _find_shares(self) -> None:
        """Look for new shares. After a failure, the periodic refresh of the user finds them."""
        user = self._user
        names = self._outdated_sources
        self._outdated_sources = set()
        with suppress(errors.MailraftError, TimeoutError):
            async with asyncio.timeout(_ACCOUNT_TIMEOUT_S):
                if user.own.name in names or any(map(is_group_account, names)):
                    await user.read_shares()
                    # A membership or a subscription causes no event in the shared account.
                    if shared := user.accounts.keys() - {user.own.id}:
                        self._mark(*shared)
                else:
                    await user.read_grants(names)
        # Another stream of the same login may have found the share first.
        if added := user.accounts.keys() - self._visited:
            self._mark(*added)
        self._visited = set(user.accounts)
        self._watch_sources()

    def _watch_sources(self) -> None:
        if self.is_closed:
            return
        accounts = {(each.name, each.incarnation) for each in self._user.accounts.values()}
        sources = self._user.share_sources - accounts
        for source in self._source_watches.keys() - sources:
            self._source_watches.pop(source).close()
        for source in sources - self._source_watches.keys():
            watch = ExitStack()
            signal = _AccountSignal(partial(self._handle_source_event, source[0], watch))
            watch.enter_context(self._watching.watch(*source, signal))
            self._source_watches[source] = watch
            self._mark_source(source[0])  # The grant may have preceded the watch.

    def _handle_source_event(
        self, name: str, watch: ExitStack, event: change_pb2.WatchResponse | None
    ) -> None:
        if event is None:
            # The registry is iterating over its watchers, so none may leave now.
            asyncio.get_running_loop().call_soon(watch.close)
        elif event.HasField("change"):
            is_grant = common_pb2.OBJECT_TYPE_ACCOUNT in event.change.types
            if is_grant or event.change.subscribed or is_group_account(name):
                self._mark_source(name)

    async def _advance(self, account: JmapAccount, types: frozenset[str]) -> dict[str, str]:
        """Return the new state of each of the types that has changed in an account."""
        entry = account.entry
        if entry.id not in self._watches and not self.is_closed:
            self._watches[entry.id] = ExitStack()
            signal = _AccountSignal(
                lambda _: self._mark(entry.id), partial(self._handle_outage, entry.name)
            )
            watch = self._watching.watch(entry.name, entry.incarnation, signal)
            self._watches[entry.id].enter_context(watch)
        known = self.positions.get(entry.id, AccountPosition())
        token, changed = await _list_changed_types(account, known.token, types)
        if entry.is_personal and _SHARES in changed:
            self._mark_source(entry.name)
        call = MethodCall(self._context, {})
        call.account = account
        share_digest = await _read_share_digest(call)
        # A stored position has no digest, so any change since then may have been one of rights.
        if share_digest != known.share_digest and (known.share_digest or token != known.token):
            changed.update(_TYPES_WITH_DIGEST)
        allowed = {each for each in types if _CAPABILITIES[each] in entry.capabilities}
        states = dict.fromkeys(sorted(changed & allowed), token)
        for name in states.keys() & _TYPES_WITH_DIGEST:
            history = await _TYPES_WITH_DIGEST[name](call).open_history()
            states[name] = history.format_state(token)
        quota_state = known.quota_state
        if "Quota" in allowed and token != known.token:
            quota_state, _ = await QuotaType(call).read(None, ())
            if quota_state != known.quota_state:
                states["Quota"] = quota_state
        self.positions[entry.id] = AccountPosition(token, quota_state, share_digest)
        return states


async def _read_share_digest(call: MethodCall) -> str:
    """Return a digest of the user's rights and subscriptions in a shared account, or else ""."""
    entry = call.account.entry
    if entry.is_personal:
        return ""
    history = await MailboxType(call).open_history()
    return hash_json([history.digest, entry.send_as])


async def _list_changed_types(
    account: JmapAccount, token: str, types: frozenset[str]
) -> tuple[str, set[str]]:
    """Return the current token, and the types other than Quota that may have changed."""
    request = change_pb2.ListChangesRequest(
        since_state=token,
        types=[*_OBJECT_TYPES, common_pb2.OBJECT_TYPE_DOCUMENT],
        page_size=PAGE_SIZE_MAX,
        include_threads=True,
        hide_deleted=True,
    )
    response = None
    if token:
        with suppress(errors.StateTooOldError):
            response = await account.read(request, as_owner=True)
    if response is None or response.more:
        return await account.read_token(), set(_CAPABILITIES) - {"Quota"}
    changed: set[str] = set()
    for changes in response.changes:
        if changes.type == common_pb2.OBJECT_TYPE_DOCUMENT:
            for name in (*changes.created, *changes.updated, *changes.destroyed):
                changed.update(e for key, e in _DOCUMENT_TYPES.items() if name.startswith(key))
                if get_kind(name) in (SHARE_POINTERS, SHARE_VIEWS):
                    changed.add(_SHARES)
        else:
            changed.add(_OBJECT_TYPES[changes.type])
    # Requesting the type THREAD would keep a query index in memory for each idle client.
    if any(each.old_thread_id != each.new_thread_id for each in response.message_threads):
        changed.add("Thread")
    if "EmailDelivery" in types and await _has_new_mail(account, response.message_threads):
        changed.add("EmailDelivery")
    return response.new_state, changed


async def _has_new_mail(account: JmapAccount, changes: Sequence[change_pb2.MessageThreads]) -> bool:
    """Return whether a message was created that is neither a draft nor a copy of sent mail."""
    created = [e.message_id for e in changes if e.new_thread_id and not e.old_thread_id]
    mailbox_ids: set[str] = set()
    for batch in split_batches(created, MESSAGES_PER_COMMAND_MAX):
        reading = message_service_pb2.BatchGetMessagesRequest(view=message_pb2.MESSAGE_VIEW_BASIC)
        reading.messages.ids.ids.extend(batch)
        async for page in account.read_pages(reading):
            for message in page.messages:
                if "$draft" not in message.keywords:
                    mailbox_ids.update(list_mailbox_ids(message))
    for mailbox_id in mailbox_ids:
        request = mailbox_pb2.GetMailboxRequest(mailbox_id=mailbox_id, thread_counts=False)
        if (await account.read(request)).mailbox.role not in _AUTHORED_ROLES:
            return True
    return False
