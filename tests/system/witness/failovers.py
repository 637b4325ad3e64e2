"""Measures how long each shard rejects writes after its leader has failed.

The times are reported and never asserted, because they depend on the load of the machine.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Iterator, Mapping

from bench.harness import percentile

from mailraft.client import AsyncClient, Consistency

AIM_S = 1.5
WRITE_DEADLINE_S = 60.0
# The failover times in seconds, by the kind of fault.
FAILOVERS: dict[str, list[float]] = {}


class FailoverProbe:
    """Writes to one account per shard at the moment of a fault, and records the response times."""

    def __init__(self, client: AsyncClient, accounts: Mapping[int, str]) -> None:
        self._client, self._accounts = client, accounts
        self._acknowledged: dict[tuple[str, str], bytes] = {}
        self._numbers = itertools.count()

    @classmethod
    async def create(cls, client: AsyncClient, shards: int) -> FailoverProbe:
        """Create an account in each shard, and return a probe that writes to those accounts."""
        accounts: dict[int, str] = {}
        names = (f"probe-{number}" for number in itertools.count())
        while len(accounts) < shards:
            name = next(names)
            accounts.setdefault((await client.locate(name)).shard.id, name)
        for name in accounts.values():
            await client.create_account(name)
        return cls(client, accounts)

    async def write_to_all(self) -> dict[int, float]:
        """Deliver a message to every shard concurrently, and return the seconds that each took."""
        times_s = await asyncio.gather(*map(self._write, self._accounts.values()))
        return dict(zip(self._accounts, times_s, strict=True))

    async def measure(self, fault: str, node: int, leaders: Mapping[int, int]) -> None:
        """Write to every shard, and record the times of those that the failed node led."""
        times_s = await self.write_to_all()
        led = [took_s for shard, took_s in times_s.items() if leaders.get(shard) == node]
        FAILOVERS.setdefault(fault, []).extend(led)

    async def check_messages(self) -> None:
        """Assert that every acknowledged message is stored with the bytes that were sent."""
        for (account, message_id), raw in self._acknowledged.items():
            level = Consistency.LINEARIZABLE
            assert await self._client.fetch_body(account, message_id, consistency=level) == raw

    async def _write(self, account: str) -> float:
        raw, start_s = b"Subject: probe %d\r\n\r\n" % next(self._numbers), time.monotonic()
        receipt = await self._client.deliver(raw, to=[account], deadline_s=WRITE_DEADLINE_S)
        self._acknowledged[account, receipt.recipients[0].message_id] = raw
        return time.monotonic() - start_s


def format_failovers() -> Iterator[str]:
    """Yield a line with the failover times of each kind of fault, and one for all of them."""
    every = [took_s for times_s in FAILOVERS.values() for took_s in times_s]
    for fault, times_s in (*FAILOVERS.items(), (f"all (aim: p95 below {AIM_S} s)", every)):
        if times_s:
            yield (
                f"failover, {fault}: {len(times_s)} shards, p50 {percentile(times_s, 0.5):.2f} s, "
                f"p95 {percentile(times_s, 0.95):.2f} s, max {max(times_s):.2f} s"
            )
