"""Watches the accounts of logged-in connections for changes and for their deletion."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Protocol, runtime_checkable

from mailraft.client import (
    AsyncClient,
    Consistency,
    MailraftError,
    ObjectType,
    WatchList,
    errors,
    get_incarnation,
)
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.common.process_tasks import start_task
from mailraft.gateway.common.watch_outages import find_unreachable
from mailraft.v1 import change_pb2

log = logging.getLogger(__name__)

ACCOUNT_DELETED: Final = "The account was deleted"
RETRY_S: Final = 5.0
OUTAGE_CHECK_S = 1.0
ACCOUNTS_MAX: Final = 10_000  # One watch stream covers at most this many accounts.
# Every session is watched for these. A change of mail would cost an event that few of them need.
_WATCHED_TYPES: Final = (ObjectType.ACCOUNT,)


class AccountWatcher(Protocol):
    """The interface through which a logged-in connection is notified about its account."""

    def account_changed(self, event: change_pb2.WatchResponse) -> None:
        """Handle an event of the watched account, after which it may have changed."""

    def account_deleted(self) -> None:
        """Close the connection, because its incarnation of the account no longer exists."""


@runtime_checkable
class OutageWatcher(Protocol):
    """An AccountWatcher whose client must learn that it is not being told of changes."""

    def account_unreachable(self) -> None:
        """Handle an outage of the watch. This is called repeatedly while the outage lasts."""

    def account_recovered(self) -> None:
        """Handle the end of an outage, which causes no event unless the account has changed."""


class AccountWatchRegistry:
    """Watches the accounts of all connections of a gateway with a single watch stream.

    Accounts are added to the stream and removed from it while it runs.
    """

    def __init__(self, mail: AsyncClient, types: Sequence[ObjectType] = _WATCHED_TYPES) -> None:
        self._mail, self._types = mail, types
        self._watchers: dict[
            str, dict[str, set[AccountWatcher]]
        ] = {}  # By account and incarnation.
        self._accounts = WatchList()
        self._unreachable: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._verifying: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._listeners: list[Callable[[change_pb2.WatchResponse], None]] = []

    @property
    def is_full(self) -> bool:
        """Whether the stream has no capacity for another account."""
        return len(self._watchers) >= ACCOUNTS_MAX

    def add_listener(self, listener: Callable[[change_pb2.WatchResponse], None]) -> None:
        """Call a function with every event of the stream, including those of the type ACCOUNT."""
        self._listeners.append(listener)

    def get_incarnations(self, account: str) -> Collection[str]:
        """Return the incarnations of an account that are being watched."""
        return self._watchers.get(account, {}).keys()

    @contextmanager
    def watch(self, account: str, incarnation: str, watcher: AccountWatcher) -> Iterator[None]:
        """Notify the watcher of changes to an account, and of its deletion, until the block
        ends.
        """
        incarnations = self._watchers.setdefault(account, {})
        incarnations.setdefault(incarnation, set()).add(watcher)
        self._accounts.add(account)
        self._tasks = self._tasks or [start_task(each) for each in self._declare_tasks()]
        # At most one incarnation of an account exists, so the others were deleted.
        if len(incarnations) > 1:
            for each in incarnations:
                self._verify(account, each)
        try:
            yield
        finally:
            incarnations[incarnation].discard(watcher)
            if not incarnations[incarnation]:
                del incarnations[incarnation]
            if not incarnations:
                del self._watchers[account]
                self._accounts.remove(account)

    def _declare_tasks(self) -> Iterator[BackgroundTask]:
        yield BackgroundTask(
            "account watch",
            self._run_watch,
            interval_s=RETRY_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            retry_s=RETRY_S,
        )
        yield BackgroundTask(
            "account watch outages",
            self._report_outages,
            interval_s=OUTAGE_CHECK_S,
            on_failure=OnFailure.RETRY,
        )

    async def _report_outages(self) -> None:
        unreachable: set[str] = set()
        if interrupted := self._accounts.interrupted:
            unreachable = await find_unreachable(self._mail, interrupted)
            unreachable &= self._accounts.interrupted
        for watcher in self._find_outage_watchers(self._unreachable - unreachable):
            watcher.account_recovered()
        self._unreachable = unreachable
        for watcher in self._find_outage_watchers(unreachable):
            watcher.account_unreachable()

    def _find_outage_watchers(self, accounts: Collection[str]) -> Iterator[OutageWatcher]:
        for account in accounts:
            for watchers in self._watchers.get(account, {}).values():
                for watcher in watchers:
                    if isinstance(watcher, OutageWatcher):
                        yield watcher

    async def _run_watch(self) -> None:
        for account in self._watchers:  # The previous stream may have dropped some of them.
            self._accounts.add(account)
        try:
            async for event in self._mail.watch(self._accounts, types=self._types):
                self._dispatch(event)
        except MailraftError as error:
            log.warning("watching accounts for changes failed and will be retried: %s", error)

    def _dispatch(self, event: change_pb2.WatchResponse) -> None:
        account, ended = event.account_id, event.HasField("end")
        # A watcher may stop watching when it receives the event.
        for incarnation, watchers in list(self._watchers.get(account, {}).items()):
            # The event may come from a replica that lags, so it does not prove a deletion.
            if ended or get_incarnation(event.change.state) != incarnation:
                self._verify(account, incarnation)
            for watcher in list(watchers):
                watcher.account_changed(event)
        for listener in self._listeners:
            listener(event)
        if ended:
            asyncio.get_running_loop().call_later(RETRY_S, self._resubscribe, account)

    def _resubscribe(self, account: str) -> None:
        if account in self._watchers:
            self._accounts.add(account)

    def _verify(self, account: str, incarnation: str) -> None:
        key = account, incarnation
        if key not in self._verifying:
            self._verifying[key] = asyncio.create_task(self._close_if_deleted(account, incarnation))
            self._verifying[key].add_done_callback(lambda _: self._verifying.pop(key))

    async def _close_if_deleted(self, account: str, incarnation: str) -> None:
        mail = self._mail.for_incarnation(account, incarnation)
        while incarnation in self._watchers.get(account, ()):
            try:
                await mail.get_account(account, consistency=Consistency.LEASE)
            except errors.AccountNotFoundError:
                # A watcher may stop watching when it is notified.
                for watcher in list(self._watchers.get(account, {}).get(incarnation, ())):
                    watcher.account_deleted()
            except MailraftError:
                await asyncio.sleep(RETRY_S)
                continue
            return

    async def close(self) -> None:
        """Stop the watch stream and the pending checks for deleted accounts."""
        tasks = [*self._verifying.values(), *self._tasks]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
