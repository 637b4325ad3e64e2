"""Readers of more than one account: an index that is kept by watching shards, and the list of all
accounts.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
from contextlib import aclosing

from tests.system.readers.doors import now_s
from tests.system.readers.life import PASSING, Life
from tests.system.readers.versions import EVER, LIFE, Version, differences, life_of

from mailraft.client import AsyncClient, Consistency, ObjectType
from mailraft.v1 import change_pb2

CAUGHT_UP_S = 60.0  # a shard tells the last change within this
COUNT_EVERY_S = 2.0
WHO = "index"


class Index:
    """All messages of the accounts that live, each with the state that it was told at last."""

    def __init__(self, lives: Mapping[str, Life], shards: int) -> None:
        self._lives, self._shards = lives, shards
        self._begun: set[int] = set()
        self._told: dict[str, dict[str, int]] = {}  # by account
        self._reached: dict[str, int] = {}  # the last state of each account

    async def watch(self, client: AsyncClient, shard: int) -> None:
        """Until it is cancelled."""
        async with aclosing(client.watch_shard(shard)) as responses:
            async for response in responses:
                self._begun.add(shard)
                for change in response.changes:
                    self._take(change)

    @property
    def complete(self) -> bool:
        """Every shard is watched: an account that is made from now on is in it."""
        return len(self._begun) == self._shards

    async def check(self, life: Life) -> None:
        """Nothing is written there any more: the index has what a listing shows."""
        last, until_s = life.versions.last, now_s() + CAUGHT_UP_S
        while self._reached.get(life.account, 0) < last.point:
            if now_s() > until_s:
                break
            await asyncio.sleep(0.02)
        reached, told = self._reached.get(life.account, 0), self._told.get(life.account, {})
        text = f"{reached} is told after {CAUGHT_UP_S:.0f} s, {last.point} is the last"
        life.check("watch_shard tells the last change", reached >= last.point, text, WHO)
        there = {number: life.versions.last.mails[number].modseq for number in last.mails}
        if not last.exact:  # the store's own work is told by and by
            told = {number: 0 for number in told if number in there}
        wrong = list(differences({number: point % LIFE for number, point in told.items()}, there))
        life.check("watch_shard leaves nothing out", not wrong, f"at {last.point}: {wrong}", WHO)

    def forget(self, account: str) -> None:
        """It is gone."""
        self._told.pop(account, None)
        self._reached.pop(account, None)

    def _take(self, change: change_pb2.ShardChange) -> None:
        """Some may come again after a stream broke."""
        life = self._lives.get(change.account_id)
        if life is None:
            return
        point, reached = life.point(change.state), self._reached.get(change.account_id, 0)
        told = self._told.setdefault(change.account_id, {})
        if life_of(point) > life_of(reached):
            told.clear()
        self._reached[change.account_id] = max(point, reached)
        if change.type != ObjectType.MESSAGE or point < reached:
            return
        told.pop(change.id, None)
        if change.kind != change_pb2.CHANGE_KIND_DESTROYED:
            told[change.id] = point


async def count_accounts(client: AsyncClient, lives: Mapping[str, Life]) -> None:
    """Now and then, until it is cancelled: who is there all the time is listed once, who is gone
    never.
    """
    while True:
        await asyncio.sleep(COUNT_EVERY_S)
        before = {life: life.versions.last for life in lives.values()}
        told: Counter[str] = Counter()
        try:
            async for account in client.list_accounts(
                page_size=2, consistency=Consistency.LINEARIZABLE
            ):
                told[account.account_id] += 1
        except PASSING:
            continue
        for life, version in before.items():
            await life.settled()
            _check_listed(life, version, told[life.account])


def _check_listed(life: Life, before: Version, times: int) -> None:
    there = {version.there for version in life.versions.between(before.point, EVER)}
    if len(there) == 1:
        text = f"listed {times} times, {'there' if before.there else 'gone'} since {before.point}"
        life.check("accounts are listed once", times == there.pop(), text, WHO)
