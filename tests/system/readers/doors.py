"""Clients that an account is used through, as several programs of one user would: an AsyncClient
direct to the nodes, one through the router, and a Client. Each remembers what it was told, beside
the client's own session.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from mailraft.client import AsyncClient, Client, Session
from mailraft.cluster.ops.local.cluster import LocalCluster

DEADLINE_S = 8.0
ACCOUNTS_MAX = 200  # that a session remembers: far more than are used at a time


# Up to where a session was told of each account, and by what: its reads show at least that.
Known = dict[str, tuple[int, str]]


class Door:
    """One client."""

    def __init__(self, name: str, client: AsyncClient | Client, known: Known) -> None:
        self.name, self.client, self.known = name, client, known

    async def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        """A method of the client, whichever it is."""
        asked = getattr(self.client, method)
        if isinstance(self.client, AsyncClient):
            return await asked(*arguments, **options)
        return await asyncio.to_thread(asked, *arguments, **options)

    def learn(self, account: str, point: int, how: str) -> None:
        """A reply or an event told this."""
        if point > self.known.get(account, (0, ""))[0]:
            self.known[account] = point, how

    def forget(self, account: str) -> None:
        """Nobody uses it any more."""
        self.known.pop(account, None)


@asynccontextmanager
async def opened(
    cluster: LocalCluster, name: str, session: Session | None = None, known: Known | None = None
) -> AsyncIterator[list[Door]]:
    """The three kinds, with one session: a new one, or one that was handed over."""
    targets = [cluster.router_address, *map(cluster.address_of, cluster.nodes)]
    options: dict[str, Any] = {"certs": cluster.certs_folder, "deadline_s": DEADLINE_S}
    options["session"] = session or Session(ACCOUNTS_MAX)
    known = {} if known is None else known
    plain = Client(targets, **options)
    direct = AsyncClient(targets, **options)
    routed = AsyncClient(cluster.router_address, direct=False, **options)
    try:
        yield [
            Door(f"{name} (direct)", direct, known),
            Door(f"{name} (by the router)", routed, known),
            Door(f"{name} (Client)", plain, known),
        ]
    finally:
        await direct.close()
        await routed.close()
        await asyncio.to_thread(plain.close)


def now_s() -> float:
    """The clock of acknowledgements."""
    return time.monotonic()
