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
from tests.system.readers.doors import DEADLINE_S, Door
from tests.system.readers.following import CAUGHT_UP_S, BoxFollower, Follower, Watcher
from tests.system.readers.life import EndedError, Life
from tests.system.readers.reading import NODES, PINNED_DEADLINE_S, Reader
from tests.system.readers.report import Report
from tests.system.readers.whole import Index

import mailbox_driver as d
from mail_model import INBOX
from mailraft.client import AsyncClient, Session
from mailraft.cluster.ops.local.cluster import LocalCluster
from mailraft.node.common.interfaces import replica_id

CALLS = (20, 80)
LARGE_CALLS = (6, 20)  # This many calls precede and follow the deletion of a large mailbox.
READING = 2  # Each account has this many reader tasks.
BOXES = 4  # An account starts with at most this many mailboxes.
LARGE = 4  # One in this many accounts has a large mailbox.
PAUSE_S = 0.05
AGAIN = 0.3  # This is the probability that a deleted account is created again.
AFTERWARDS_S = 0.2  # Readers keep querying a deleted account for this long.

_LOOKS: tuple[Callable[[Reader], Awaitable[None]], ...] = (
    pages.list_pages,
    pages.list_pages,
    pages.search_pages,
    pages.search_pages,
    pages.search_pages,
    pages.look_at_messages,
    pages.look_at_usage,
    pages.look_at_boxes,
    pages.look_at_body,
)


class Story:
    """The account workload, with one set of clients for writing and one for reading.

    Once `over` returns true, the remaining accounts skip ahead to their deletion.
    """

    def __init__(
        self,
        cluster: LocalCluster,
        pens: list[Door],
        doors: Sequence[Door],
        over: Callable[[], bool],
    ) -> None:
        self._cluster, self._pens, self._doors, self._over = cluster, pens, doors, over
        self.lives: dict[str, Life] = {}
        self.index = Index(self.lives, len(cluster.map.shards))

    async def go_on(self, report: Report, first: int) -> None:
        """Run one account after another, each with its own random seed."""
        for number in itertools.count():
            if self._over():
                return
            account = f"{report.seed}-{first}-{number}"
            large = (number + first) % LARGE == 0
            await self.tell(account, report, large=large)
            report.checks["accounts"] += 1

    async def tell(self, account: str, report: Report, *, large: bool) -> None:
        """Run one account from creation to deletion and record any violation in the report."""
        chance = Random(account)
        life = Life(account, self._pens, report, chance)
        tasks: list[asyncio.Task[None]] = []
        self.lives[account] = life
        try:
            for number in range(READING):
                reading = self._read(life, Random(f"{account} reader {number}"))
                tasks.append(asyncio.create_task(reading))
            while True:
                tasks.append(await self._live(life, large=large))
                if chance.random() > AGAIN or self._over():
                    break
                large = False  # The account is created again under the same name.
            await asyncio.sleep(AFTERWARDS_S)
            life.over = True
            _, waiting = await asyncio.wait(tasks, timeout=CAUGHT_UP_S)
            life.check("readers stop when the account is deleted", not waiting, f"{waiting}")
        except EndedError:
            pass
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for door in (*self._pens, *self._doors):
                door.forget(account)
            del self.lives[account]
            self.index.forget(account)
        for task in tasks:
            with suppress(asyncio.CancelledError):
                task.result()

    async def _live(self, life: Life, *, large: bool) -> asyncio.Task[None]:
        """Run one incarnation of the account and return the task that watches it."""
        indexed = self.index.complete
        await life.write(d.CreateAccount(life.account))
        doors = [door for door in self._doors if isinstance(door.client, AsyncClient)]
        watcher = Watcher(Reader(life, life.chance.choice(doors), Random(life.chance.random())))
        watching = asyncio.create_task(watcher.run())
        try:
            await self._write(life, large=large)
            await watcher.tells(life.versions.last.point)
            if indexed:
                await self.index.check(life)
            await life.write(d.DeleteAccount(life.account, force=True))
            await self._hand_over(life)
        except BaseException:
            watching.cancel()
            raise
        return watching

    async def _write(self, life: Life, *, large: bool) -> None:
        chance = life.chance
        for _ in range(chance.randrange(1, BOXES)):
            await life.write(life.chooser.make_box(life.there))
        if large:
            for call in life.chooser.fill(life.there):
                await life.write(call)
            await self._some_calls(life, chance.randrange(*LARGE_CALLS))
            box = max(life.there.boxes, key=lambda each: len(life.there.listed(each)))
            if box != INBOX:
                await self._call(life, d.DeleteMailbox(life.account, box, force=True))
            await self._some_calls(life, chance.randrange(*LARGE_CALLS))
        else:
            await self._some_calls(life, chance.randrange(*CALLS))

    async def _call(self, life: Life, call: d.Call) -> None:
        """Execute a write.

        If it starts a mailbox cleanup, test usage and undelete during the cleanup.
        """
        await life.write(call)
        if not life.clearing:
            return
        life.clearing = False
        await pages.look_at_usage(Reader(life, life.chance.choice(self._pens), life.chance))
        for _ in range(life.chance.randrange(3)):
            if life.there.kept:
                await life.write(life.chooser.undelete(life.there))

    async def _some_calls(self, life: Life, count: int) -> None:
        chance = life.chance
        for _ in range(count):
            if self._over():
                return
            await self._call(life, life.chooser.next(life.there))
            drawn = chance.random()
            if drawn < 0.05:
                await life.write_again()
            elif drawn < 0.08:
                await self._hand_over(life)
            elif drawn < 0.6:
                await asyncio.sleep(chance.random() * PAUSE_S)

    async def _read(self, life: Life, chance: Random) -> None:
        """Run random reads until shortly after the account has been deleted."""
        follower = Follower(Reader(life, chance.choice(self._doors), chance))
        of_box = BoxFollower(Reader(life, chance.choice(self._doors), chance))
        while not life.over:
            reader = Reader(life, chance.choice(self._doors), chance)
            drawn = chance.random()
            if drawn < 0.2:
                await follower.follow()
            elif drawn < 0.35:
                await of_box.follow()
            else:
                await chance.choice(_LOOKS)(reader)
            await reader.rest()

    async def _hand_over(self, life: Life) -> None:
        """Check that a new client with the writer's session token sees all writes at every
        replica.
        """
        token = self._pens[0].client.session.token
        point = life.versions.last.point
        known = {life.account: (point, "the state in its token")}
        targets = [self._cluster.address_of(node) for node in self._cluster.nodes]
        session = Session.from_token(token)
        certs = self._cluster.certs_folder
        async with AsyncClient(
            targets, certs=certs, session=session, deadline_s=DEADLINE_S
        ) as mail:
            reader = Reader(life, Door("successor", mail, known), life.chance)

            async def look(node: int) -> None:
                options = {"replica": replica_id(node, 1), "deadline_s": PINNED_DEADLINE_S}
                await reader.read(
                    "list_messages", there=lambda _: True, page_size=1, **(options if node else {})
                )

            await asyncio.gather(*map(look, (0, *NODES)))
