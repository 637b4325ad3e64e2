"""Readers that span accounts: an index maintained with watch_shard, and the account listing."""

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

# A shard watch that has not reported the last change after this long is considered stuck.
CAUGHT_UP_S = 60.0
COUNT_EVERY_S = 2.0
WHO = "index"


class Index:
    """An index of the messages of all active accounts, with the state of each one's last change."""

    def __init__(self, lives: Mapping[str, Life], shards: int) -> None:
        self._lives, self._shards = lives, shards
        self._begun: set[int] = set()
        self._told: dict[str, dict[str, int]] = {}  # keyed by account
        self._reached: dict[str, int] = {}  # the last reported state of each account

    async def watch(self, client: AsyncClient, shard: int) -> None:
        """Apply the changes of one shard to the index until cancelled."""
        async with aclosing(client.watch_shard(shard)) as responses:
            async for response in responses:
                self._begun.add(shard)
                for change in response.changes:
                    self._take(change)

    @property
    def complete(self) -> bool:
        """Whether every shard is being watched, so that any account created from now on is
        indexed.
        """
        return len(self._begun) == self._shards

    async def check(self, life: Life) -> None:
        """Check that the index matches the account's contents after writes have stopped."""
        last, until_s = life.versions.last, now_s() + CAUGHT_UP_S
        while self._reached.get(life.account, 0) < last.point:
            if now_s() > until_s:
                break
            await asyncio.sleep(0.02)
        reached, told = self._reached.get(life.account, 0), self._told.get(life.account, {})
        text = f"reported {reached} after {CAUGHT_UP_S:.0f} s, but the last state is {last.point}"
        life.check("watch_shard reports the last change", reached >= last.point, text, WHO)
        there = {number: life.versions.last.mails[number].modseq for number in last.mails}
        if not last.exact:  # Background cleanup is reported gradually.
            told = {number: 0 for number in told if number in there}
        wrong = list(differences({number: point % LIFE for number, point in told.items()}, there))
        life.check("watch_shard is complete", not wrong, f"at {last.point}: {wrong}", WHO)

    def forget(self, account: str) -> None:
        """Remove a deleted account from the index."""
        self._told.pop(account, None)
        self._reached.pop(account, None)

    def _take(self, change: change_pb2.ShardChange) -> None:
        """Apply one change, which may be a repetition after the stream was interrupted."""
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
    """List the accounts periodically until cancelled, and check each listing.

    An account that exists throughout must appear once, and a deleted account must not appear.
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
        text = (
            f"listed {times} times, {'present' if before.there else 'deleted'} since {before.point}"
        )
        life.check("accounts are listed once", times == there.pop(), text, WHO)
