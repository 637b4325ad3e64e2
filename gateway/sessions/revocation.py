"""Ends the sessions of disabled and deleted accounts, and those of revoked passwords.

The monitor compares sessions with the stored state instead of acting on commands, so it catches up
after any interruption. Every login carries the account's MODSEQ at which it was verified. The watch
on the account reports each later change that could invalidate the login.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from mailraft.accounts.logins.revocation import find_revocation
from mailraft.client import AsyncClient, MailraftError, errors, get_incarnation
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.gateway.auth.logins import AuthenticatedUser
from mailraft.gateway.common.watching import ACCOUNT_DELETED, AccountWatchRegistry
from mailraft.gateway.sessions.registry import ClientSession
from mailraft.v1 import change_pb2, common_pb2, login_pb2
from mailraft.wire import tokens
from mailraft.wire.caches import BudgetedLruCache

RETRY_S: Final = 1.0
CONCURRENT_READS_MAX: Final = 16
# A replica that is cut off from its shard reports no changes, and cannot know that it misses any.
# Therefore each account is also read at this interval, but with a pause between two such reads.
SWEEP_INTERVAL_S: Final = 300.0
SWEEP_PAUSE_S: Final = 0.2
# An entry is needed only while a login that began before it is still in progress.
_REMEMBERED_UPDATES_MAX: Final = 50_000

_AccountKey = tuple[str, str]  # This is an account id and an incarnation.


class _MonitoredAccount:
    """One incarnation of an account, with the sessions that depend on it."""

    def __init__(self, key: _AccountKey) -> None:
        self.key = key
        self.logins: dict[ClientSession, AuthenticatedUser] = {}
        self.subscription = ExitStack()
        self.check_task: asyncio.Task[None] | None = None
        self.needs_check = False
        self.last_check_s = time.monotonic()

    def account_changed(self, event: change_pb2.WatchResponse) -> None:
        """Do nothing, because the monitor listens to the events of all accounts."""

    def account_deleted(self) -> None:
        for session in self.logins:
            session.end(ACCOUNT_DELETED)

    def end_invalid_sessions(self, state: login_pb2.GetLoginStateResponse) -> None:
        modseq = tokens.decode_state(state.state).modseq
        for session, login in self.logins.items():
            if login.modseq > modseq:  # The login was verified after this state was read.
                continue
            if reason := find_revocation(state, login.modseq, login.password_name):
                session.end(reason)


class RevocationMonitor:
    """Observes the sessions of a gateway, and ends those whose login is no longer valid."""

    def __init__(self, client: AsyncClient, watching: AccountWatchRegistry) -> None:
        self._client, self._watching = client, watching
        self._accounts: dict[_AccountKey, _MonitoredAccount] = {}
        # A login below this MODSEQ may have been invalidated by a change that the watch will not
        # report again. An entry outlives the account's sessions, because the revocation that ends
        # the last session may be the one with which another login races.
        self._update_modseqs: BudgetedLruCache[_AccountKey, int] = BudgetedLruCache(
            "session_cache", _REMEMBERED_UPDATES_MAX, entries_min=_REMEMBERED_UPDATES_MAX
        )
        self._read_slots = asyncio.Semaphore(CONCURRENT_READS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()
        watching.add_listener(self._handle_event)

    @contextmanager
    def observe(self, session: ClientSession) -> Iterator[None]:
        """Monitor a session's account, and that of its master user, until the block ends."""
        with ExitStack() as stack:
            stack.enter_context(self._monitor(session, session.user))
            if session.user.master is not None:
                stack.enter_context(self._monitor(session, session.user.master))
            yield

    async def recheck(self, account_id: str) -> list[ClientSession]:
        """Compare the sessions that depend on an account with the store, and return the ended ones.

        Raises MailraftError if the store fails.
        """
        ended: list[ClientSession] = []
        for account in [each for key, each in self._accounts.items() if key[0] == account_id]:
            sessions = list(account.logins)
            await self._check(account)
            ended += [each for each in sessions if each.end_reason]
        return ended

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "session checks",
            self._sweep,
            interval_s=SWEEP_INTERVAL_S / 10,
            on_failure=OnFailure.RETRY,
        )

    async def _sweep(self) -> None:
        """Check the accounts that have not been checked for a long time."""
        for account in list(self._accounts.values()):
            if account.logins and time.monotonic() - account.last_check_s >= SWEEP_INTERVAL_S:
                self._schedule_check(account)
                await asyncio.sleep(SWEEP_PAUSE_S)

    async def close(self) -> None:
        """Cancel the checks that are in progress."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    @contextmanager
    def _monitor(self, session: ClientSession, login: AuthenticatedUser) -> Iterator[None]:
        key = login.account_id, login.incarnation
        account = self._accounts.get(key)
        if account is None:
            account = self._accounts[key] = _MonitoredAccount(key)
            account.subscription.enter_context(self._watching.watch(*key, account))
        account.logins[session] = login
        if login.modseq < self._update_modseqs.get(key, 0):
            self._schedule_check(account)
        try:
            yield
        finally:
            del account.logins[session]
            if not account.logins:
                del self._accounts[key]
                account.subscription.close()

    def _handle_event(self, event: change_pb2.WatchResponse) -> None:
        if event.HasField("end"):
            # The subscription may keep failing, for example at the limit of accounts per stream.
            for incarnation in self._watching.get_incarnations(event.account_id):
                if account := self._accounts.get((event.account_id, incarnation)):
                    self._schedule_check(account)
            return
        change = event.change
        # A new subscription does not report what happened between the login and its start.
        if change.subscribed or common_pb2.OBJECT_TYPE_ACCOUNT in change.types:
            key = event.account_id, get_incarnation(change.state)
            modseq = tokens.decode_state(change.state).modseq
            self._update_modseqs[key] = max(modseq, self._update_modseqs.get(key, 0))
            account = self._accounts.get(key)
            if account and any(login.modseq < modseq for login in account.logins.values()):
                self._schedule_check(account)

    def _schedule_check(self, account: _MonitoredAccount) -> None:
        account.needs_check = True
        if account.check_task is None or account.check_task.done():
            account.check_task = asyncio.create_task(self._check_until_current(account))
            self._tasks.add(account.check_task)
            account.check_task.add_done_callback(self._tasks.discard)

    async def _check_until_current(self, account: _MonitoredAccount) -> None:
        """Check an account until a read has succeeded that began after the last request for one."""
        while account.needs_check and account.logins:
            try:
                async with self._read_slots:
                    account.needs_check = False
                    await self._check(account)
            except MailraftError:
                account.needs_check = True
                await asyncio.sleep(RETRY_S)

    async def _check(self, account: _MonitoredAccount) -> None:
        if not account.logins:
            return
        client = self._client.for_incarnation(*account.key)
        try:
            account.end_invalid_sessions(await client.get_login_state(account.key[0]))
        except errors.AccountNotFoundError:
            account.account_deleted()
        except errors.UnimplementedError:
            pass  # A node is older than 0.5.0, so the cluster cannot disable or revoke yet.
        account.last_check_s = time.monotonic()
