"""The clients through which an account is used, like several mail clients of one user.

There are three kinds: a direct AsyncClient, an AsyncClient that uses the router, and a synchronous
Client. Each tracks the states that it has observed independently of the client's own session.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from mailraft.client import AsyncClient, Client, Session
from mailraft.cluster.local.cluster import LocalCluster

DEADLINE_S = 8.0
ACCOUNTS_MAX = 200  # A session remembers this many accounts, far more than are in use at once.


# The latest state that a session has observed per account, and how. Its reads must not be older.
ObservedStates = dict[str, tuple[int, str]]


class TrackedClient:
    """A named client together with the account states that its session has observed."""

    def __init__(self, name: str, client: AsyncClient | Client, known: ObservedStates) -> None:
        self.name, self.client, self.known = name, client, known

    async def call(self, method: str, *arguments: Any, **options: Any) -> Any:
        """Call a client method, in a thread if the client is synchronous."""
        function = getattr(self.client, method)
        if isinstance(self.client, AsyncClient):
            return await function(*arguments, **options)
        return await asyncio.to_thread(function, *arguments, **options)

    def observe(self, account: str, point: int, source: str) -> None:
        """Record that a response or a watch event reported this account state."""
        if point > self.known.get(account, (0, ""))[0]:
            self.known[account] = point, source

    def forget(self, account: str) -> None:
        """Forget an account that is no longer used."""
        self.known.pop(account, None)


@asynccontextmanager
async def open_clients(
    cluster: LocalCluster,
    name: str,
    session: Session | None = None,
    known: ObservedStates | None = None,
) -> AsyncIterator[list[TrackedClient]]:
    """Yield the three kinds of client, which share a new or the given session."""
    targets = [cluster.router_address, *map(cluster.address_of, cluster.nodes)]
    options: dict[str, Any] = {"certs": cluster.certs_folder, "deadline_s": DEADLINE_S}
    options["session"] = session or Session(ACCOUNTS_MAX)
    known = {} if known is None else known
    plain = Client(targets, **options)
    direct = AsyncClient(targets, **options)
    routed = AsyncClient(cluster.router_address, direct=False, **options)
    try:
        yield [
            TrackedClient(f"{name} (direct)", direct, known),
            TrackedClient(f"{name} (routed)", routed, known),
            TrackedClient(f"{name} (Client)", plain, known),
        ]
    finally:
        await direct.close()
        await routed.close()
        await asyncio.to_thread(plain.close)


def now_s() -> float:
    """Return the monotonic time that is used to timestamp acknowledgements."""
    return time.monotonic()
