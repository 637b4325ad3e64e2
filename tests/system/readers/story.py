"""One account from its creation to its deletion: a writer, readers that follow, and heirs of the
writer's session.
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
LARGE_CALLS = (6, 20)  # before and after the deletion of a large mailbox
READING = 2  # tasks
BOXES = 4  # to begin with, at most
LARGE = 4  # one life of so many has a large mailbox
PAUSE_S = 0.05
AGAIN = 0.3  # of the accounts are made again after their deletion
AFTERWARDS_S = 0.2  # readers still look for one that is gone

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
    """pens write, doors read. over: when those that are not at their end hurry there."""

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
        """One account after the other. Every life has a seed of its own."""
        for number in itertools.count():
            if self._over():
                return
            account = f"{report.seed}-{first}-{number}"
            large = (number + first) % LARGE == 0
            await self.tell(account, report, large=large)
            report.checks["lives"] += 1

    async def tell(self, account: str, report: Report, *, large: bool) -> None:
        """Everything that is found goes into the report; nothing is left of the account."""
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
                large = False  # another one of that name
            await asyncio.sleep(AFTERWARDS_S)
            life.over = True
            _, waiting = await asyncio.wait(tasks, timeout=CAUGHT_UP_S)
            life.check("readers of an account end with it", not waiting, f"{waiting}")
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
        """From a creation to the deletion; who watched."""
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
        """While the store still clears a mailbox, a look at what that may disturb."""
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
        """Until the account is gone, and a little longer."""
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
        """Another client takes the writer's session over, and sees all that it wrote, at whatever
        replica.
        """
        token = self._pens[0].client.session.token
        point = life.versions.last.point
        known = {life.account: (point, "what its token was of")}
        targets = [self._cluster.address_of(node) for node in self._cluster.nodes]
        session = Session.from_token(token)
        certs = self._cluster.certs_folder
        async with AsyncClient(
            targets, certs=certs, session=session, deadline_s=DEADLINE_S
        ) as mail:
            reader = Reader(life, Door("heir", mail, known), life.chance)

            async def look(node: int) -> None:
                options = {"replica": replica_id(node, 1), "deadline_s": PINNED_DEADLINE_S}
                await reader.read(
                    "list_messages", there=lambda _: True, page_size=1, **(options if node else {})
                )

            await asyncio.gather(*map(look, (0, *NODES)))
