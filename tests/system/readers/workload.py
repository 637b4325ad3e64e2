"""The workload that takes accounts from creation to deletion.

Each account has one writer, concurrent readers, and clients that take over the writer's session.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random

from tests.system.readers import pages
from tests.system.readers.account_history import AccountHistory, ModelDivergedError
from tests.system.readers.clients import DEADLINE_S, TrackedClient
from tests.system.readers.cross_account import ShardIndex
from tests.system.readers.followers import (
    CAUGHT_UP_S,
    AccountFollower,
    AccountWatcher,
    MailboxFollower,
)
from tests.system.readers.reading import PINNED_DEADLINE_S, CheckedReader
from tests.system.readers.report import ReaderReport

import mailbox_driver as d
from mail_model import INBOX
from mailraft.client import AsyncClient, Session
from mailraft.cluster.local.cluster import LocalCluster

CALLS = (20, 80)
LARGE_CALLS = (6, 20)  # This many calls precede and follow the deletion of a large mailbox.
READER_TASKS = 2  # Each account has this many reader tasks.
MAILBOXES = 4  # An account starts with at most this many mailboxes.
LARGE = 4  # One in this many accounts has a large mailbox.
PAUSE_S = 0.05
RECREATE_PROBABILITY = 0.3  # This is the probability that a deleted account is created again.
AFTERWARDS_S = 0.2  # Readers keep querying a deleted account for this long.

_READ_CHECKS: tuple[Callable[[CheckedReader], Awaitable[None]], ...] = (
    pages.list_pages,
    pages.list_pages,
    pages.search_pages,
    pages.search_pages,
    pages.search_pages,
    pages.check_get_messages,
    pages.check_usage,
    pages.check_mailboxes,
    pages.check_body,
)


class AccountWorkload:
    """The account workload, with one set of clients for writing and one for reading.

    Once `over` returns true, the remaining accounts skip ahead to their deletion.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        writers: list[TrackedClient],
        readers: Sequence[TrackedClient],
        over: Callable[[], bool],
    ) -> None:
        self._cluster, self._writers, self._readers, self._over = cluster, writers, readers, over
        self.histories: dict[str, AccountHistory] = {}
        self.index = ShardIndex(self.histories, len(cluster.map.shards))

    async def run_accounts(self, report: ReaderReport, first: int) -> None:
        """Run one account after another, each with its own random seed."""
        for number in itertools.count():
            if self._over():
                return
            account = f"{report.seed}-{first}-{number}"
            large = (number + first) % LARGE == 0
            await self.run_account(account, report, large=large)
            report.checks["accounts"] += 1

    async def run_account(self, account: str, report: ReaderReport, *, large: bool) -> None:
        """Run one account from creation to deletion and record any violation in the report."""
        rng = Random(account)
        history = AccountHistory(account, self._writers, report, rng)
        tasks: list[asyncio.Task[None]] = []
        self.histories[account] = history
        try:
            for number in range(READER_TASKS):
                reading = self._read(history, Random(f"{account} reader {number}"))
                tasks.append(asyncio.create_task(reading))
            while True:
                tasks.append(await self._run_incarnation(history, large=large))
                if rng.random() > RECREATE_PROBABILITY or self._over():
                    break
                large = False  # The account is created again under the same name.
            await asyncio.sleep(AFTERWARDS_S)
            history.over = True
            _, waiting = await asyncio.wait(tasks, timeout=CAUGHT_UP_S)
            history.check("readers stop when the account is deleted", not waiting, f"{waiting}")
        except ModelDivergedError:
            pass
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for client in (*self._writers, *self._readers):
                client.forget(account)
            del self.histories[account]
            self.index.forget(account)
        for task in tasks:
            with suppress(asyncio.CancelledError):
                task.result()

    async def _run_incarnation(self, history: AccountHistory, *, large: bool) -> asyncio.Task[None]:
        """Run one incarnation of the account and return the task that watches it."""
        indexed = self.index.complete
        await history.write(d.CreateAccount(history.account))
        readers = [client for client in self._readers if isinstance(client.client, AsyncClient)]
        watcher = AccountWatcher(
            CheckedReader(history, history.rng.choice(readers), Random(history.rng.random()))
        )
        watching = asyncio.create_task(watcher.run())
        try:
            await self._write(history, large=large)
            await watcher.wait_for_point(history.versions.last.point)
            if indexed:
                await self.index.check(history)
            await history.write(d.DeleteAccount(history.account, force=True))
            await self._check_session_transfer(history)
        except BaseException:
            watching.cancel()
            raise
        return watching

    async def _write(self, history: AccountHistory, *, large: bool) -> None:
        rng = history.rng
        for _ in range(rng.randrange(1, MAILBOXES)):
            await history.write(history.chooser.create_mailbox(history.model_account))
        if large:
            for call in history.chooser.fill(history.model_account):
                await history.write(call)
            await self._some_calls(history, rng.randrange(*LARGE_CALLS))
            mailbox = max(
                history.model_account.mailboxes,
                key=lambda each: len(history.model_account.listed(each)),
            )
            if mailbox != INBOX:
                await self._call(history, d.DeleteMailbox(history.account, mailbox, force=True))
            await self._some_calls(history, rng.randrange(*LARGE_CALLS))
        else:
            await self._some_calls(history, rng.randrange(*CALLS))

    async def _call(self, history: AccountHistory, call: d.Call) -> None:
        """Execute a write.

        If it starts a mailbox cleanup, test usage and undelete during the cleanup.
        """
        await history.write(call)
        if not history.clearing:
            return
        history.clearing = False
        await pages.check_usage(
            CheckedReader(history, history.rng.choice(self._writers), history.rng)
        )
        for _ in range(history.rng.randrange(3)):
            if history.model_account.kept:
                await history.write(history.chooser.undelete(history.model_account))

    async def _some_calls(self, history: AccountHistory, count: int) -> None:
        rng = history.rng
        for _ in range(count):
            if self._over():
                return
            await self._call(history, history.chooser.next(history.model_account))
            drawn = rng.random()
            if drawn < 0.05:
                await history.retry_write()
            elif drawn < 0.08:
                await self._check_session_transfer(history)
            elif drawn < 0.6:
                await asyncio.sleep(rng.random() * PAUSE_S)

    async def _read(self, history: AccountHistory, rng: Random) -> None:
        """Run random reads until shortly after the account has been deleted."""
        follower = AccountFollower(CheckedReader(history, rng.choice(self._readers), rng))
        of_box = MailboxFollower(CheckedReader(history, rng.choice(self._readers), rng))
        while not history.over:
            reader = CheckedReader(history, rng.choice(self._readers), rng)
            drawn = rng.random()
            if drawn < 0.2:
                await follower.follow()
            elif drawn < 0.35:
                await of_box.follow()
            else:
                await rng.choice(_READ_CHECKS)(reader)
            await reader.pause()

    async def _check_session_transfer(self, history: AccountHistory) -> None:
        """Check that a new client with the writer's session token sees all writes at every
        replica.
        """
        token = self._writers[0].client.session.token
        point = history.versions.last.point
        known = {history.account: (point, "the state in its token")}
        targets = [self._cluster.address_of(node) for node in self._cluster.nodes]
        session = Session.from_token(token)
        certs = self._cluster.certs_folder
        async with AsyncClient(
            targets, certs=certs, session=session, deadline_s=DEADLINE_S
        ) as mail:
            reader = CheckedReader(history, TrackedClient("successor", mail, known), history.rng)

            async def read_at(replica: int) -> None:
                options = {"replica": replica, "deadline_s": PINNED_DEADLINE_S} if replica else {}
                await reader.read("list_messages", exists=lambda _: True, page_size=1, **options)

            await asyncio.gather(*map(read_at, (0, *history.replicas)))
