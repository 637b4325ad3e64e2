"""Finds the watched accounts that no replica serves, as when a gateway is cut off with its node."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection

from mailraft.client import AsyncClient, Consistency, errors
from mailraft.router.core.table import ClusterTopology

READ_TIMEOUT_S = 3.0  # This outlasts an election.
_UNREACHABLE = (errors.UnavailableError, errors.DeadlineExceededError, TimeoutError)


async def find_unreachable(mail: AsyncClient, accounts: Collection[str]) -> set[str]:
    """Return the accounts whose shard serves no current read, with one read for each shard.

    An interrupted watch alone proves no outage, because thousands may be waiting to resume.
    """
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            topology = ClusterTopology(await mail.cluster_map())
    except _UNREACHABLE:
        return set(accounts)
    by_shard = defaultdict(list)
    for account in accounts:
        by_shard[topology.find_shard(account)].append(account)
    unreachable: set[str] = set()

    async def probe(names: list[str]) -> None:
        try:
            await mail.get_account(
                names[0], consistency=Consistency.LEASE, deadline_s=READ_TIMEOUT_S
            )
        except _UNREACHABLE:
            unreachable.update(names)
        except errors.MailraftError:
            return  # The shard has responded.

    await asyncio.gather(*map(probe, by_shard.values()))
    return unreachable
