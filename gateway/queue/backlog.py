"""The due entries that wait for a worker, served in turns by account."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from typing import Final

from mailraft.accounts.queue.entries import EntryRef

WAITING_MAX: Final = 10_000  # Further entries stay in the store until a poll finds them.


class EntryBacklog:
    """A bounded round-robin queue, in which the burst of one account does not delay the others."""

    def __init__(self) -> None:
        self._by_account: OrderedDict[str, deque[EntryRef]] = OrderedDict()
        self._size = 0
        self._available = asyncio.Semaphore(0)
        self.drained = asyncio.Event()
        self.drained.set()

    def put(self, ref: EntryRef) -> bool:
        """Add an entry, and return False if the backlog is full."""
        # The reserve keeps capacity for other accounts after one has filled the backlog.
        limit = WAITING_MAX if ref.account_id in self._by_account else 2 * WAITING_MAX
        if self._size >= limit:
            return False
        self._by_account.setdefault(ref.account_id, deque()).append(ref)
        self._size += 1
        self.drained.clear()
        self._available.release()
        return True

    async def get(self) -> EntryRef:
        """Wait for an entry, and return the first one of the account whose turn it is."""
        await self._available.acquire()
        account_id, refs = self._by_account.popitem(last=False)
        ref = refs.popleft()
        if refs:
            self._by_account[account_id] = refs
        self._size -= 1
        if not self._size:
            self.drained.set()
        return ref
