"""Starts the calls of concurrent LMTP transactions together, like a database's group commit.

The client batches the calls to each node separately, so the nodes receive a few calls at unrelated
times. Calls that start together share RPCs, and across shards also Raft messages and disk flushes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sized
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

# With fewer open transactions, a group would save less time than its calls wait.
TRANSACTIONS_MIN: Final = 8
# A group of this size starts at once, so that a slow disk or network does not limit the rate.
FULL_GROUP_CALLS: Final = 20
# This limits the effect that an unavailable shard or login back end has on other recipients.
WAIT_MAX_S: Final = 0.1


@dataclass(slots=True)
class _CallGroup:
    calls: int = 0
    started: asyncio.Event = field(default_factory=asyncio.Event)


class CallGroups:
    """Collects calls while the previous group is running. `transactions` are those now open."""

    def __init__(self, transactions: Sized = ()) -> None:
        self._transactions = transactions
        self._running: _CallGroup | None = None
        self._next = _CallGroup()
        self._timer: asyncio.TimerHandle | None = None

    @asynccontextmanager
    async def join(self) -> AsyncIterator[None]:
        """Wait until the next group starts, and be a part of it until the block ends."""
        if len(self._transactions) < TRANSACTIONS_MIN:
            yield
            return
        group = self._next
        group.calls += 1
        try:
            await asyncio.sleep(0)  # The calls of this iteration of the event loop join too.
            if group is self._next and (self._running is None or group.calls >= FULL_GROUP_CALLS):
                self._start_next()
            await group.started.wait()
            yield
        finally:
            group.calls -= 1
            if group is self._running and not group.calls:
                self._start_next()

    def _start_next(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._running = self._timer = None
        if self._next.calls:
            self._running, self._next = self._next, _CallGroup()
            self._running.started.set()
            self._timer = asyncio.get_running_loop().call_later(WAIT_MAX_S, self._start_next)
