"""Reads the pages of a download ahead of the client, within a memory limit for all connections."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Final
from weakref import WeakKeyDictionary

from mailraft.client import AsyncClient, Page, Session
from mailraft.v1 import common_pb2
from mailraft.wire import limits
from mailraft.wire.fairness.slots import FairSlots
from mailraft.wire.memory import process_budget

DOWNLOADS_MAX: Final = 32  # This many downloads of a server can have full pages at a time.
FULL_PAGE_BYTES: Final = limits.BODY_PAGE_MAX_BYTES
_DOWNLOAD_BYTES: Final = 2 * FULL_PAGE_BYTES  # One page is sent while the next is read.
SMALL_PAGE_BYTES: Final = limits.BODY_IN_PAGE_MAX_BYTES
ONE_BODY_BYTES: Final = 1  # The first message of a page always fits.
SMALL_READ_MESSAGES: Final = 100  # The metadata of this many messages needs no turn.
LARGE_READS_MAX: Final = 2
TURN_S: Final = 0.1
# Each connection has its own view of the gateway's client, but all views share the session.
_TURNS = WeakKeyDictionary[Session, FairSlots]()

PageReader = Callable[[common_pb2.UidSet, str, int], Awaitable[Page]]
"""A function that reads a page, given its messages, its token and the bytes for its bodies."""


class DownloadBudget:
    """The memory that the downloads of a server share.

    No download waits for memory, because stalled clients may hold all of it. A download that gets
    none reads one small page at a time. One account gets at most half of the memory.
    """

    def __init__(self) -> None:
        max_bytes = process_budget.scale(DOWNLOADS_MAX * _DOWNLOAD_BYTES)
        self._downloads_max = max_bytes // _DOWNLOAD_BYTES
        self._free = self._downloads_max
        self._account_max = max(self._downloads_max // 2, 1)
        self._by_account: Counter[str] = Counter()
        process_budget.register("read_ahead", self, DownloadBudget._measure, max_bytes)

    def _measure(self) -> int:
        return (self._downloads_max - self._free) * _DOWNLOAD_BYTES

    @contextmanager
    def reserve(self, account: str) -> Iterator[int]:
        """Reserve memory for the duration of the block, and yield the allowed size of a page."""
        if not self._free or self._by_account[account] >= self._account_max:
            yield SMALL_PAGE_BYTES
            return
        self._free -= 1
        self._by_account[account] += 1
        try:
            yield FULL_PAGE_BYTES
        finally:
            self._free += 1
            self._by_account[account] -= 1
            if not self._by_account[account]:
                del self._by_account[account]


@asynccontextmanager
async def take_turn(client: AsyncClient, account: str) -> AsyncIterator[None]:
    """Wait for the turn of a large read, so that other calls do not queue behind many of them.

    A turn ends after TURN_S even if the read has not, because a read that waits for a bucket or for
    an unavailable shard keeps no node busy.
    """
    if client.session not in _TURNS:
        _TURNS[client.session] = FairSlots(LARGE_READS_MAX, LARGE_READS_MAX)
    turns = _TURNS[client.session]
    await turns.acquire(account)
    with ExitStack() as turn:
        turn.callback(turns.release, account)
        turn.callback(asyncio.get_running_loop().call_later(TURN_S, turn.close).cancel)
        yield


async def iter_pages(
    read: PageReader, uid_sets: Iterable[common_pb2.UidSet], page_bytes: int
) -> AsyncGenerator[Page]:
    """Yield all pages of the messages. After a full page, the next is read in the background."""
    ahead: asyncio.Future[Page] | None = None
    try:
        for uid_set in uid_sets:
            token = ""
            while True:
                page = await (ahead or read(uid_set, token, page_bytes))
                ahead, token = None, page.next_page_token
                # A node before 0.6.0 returns no bodies, and ignores the size of the page.
                if token and page_bytes == FULL_PAGE_BYTES and page.bodies:
                    ahead = asyncio.ensure_future(read(uid_set, token, page_bytes))
                    await asyncio.sleep(0)  # This sends the request.
                yield page
                if not token:
                    break
    finally:
        if ahead is not None:
            ahead.cancel()
            await asyncio.gather(ahead, return_exceptions=True)
