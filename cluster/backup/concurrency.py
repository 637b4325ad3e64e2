"""Keeps the waits for a remote backup store off the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING

from mailraft.common.concurrency import wait_shielded

if TYPE_CHECKING:
    from mailraft.cluster.backup.format.store import BackupStore


# The number of files that are read concurrently from a remote store.
READ_AHEAD = 8


async def call_store[T](
    store: BackupStore | None, function: Callable[..., T], *arguments: object
) -> T:
    """Call a function that uses the store, in a thread if there is a store and it is remote."""
    if store is None or not store.is_remote:
        return function(*arguments)
    return await call_in_thread(function, *arguments)


async def call_in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function in a thread, and wait for its end even if the caller is cancelled."""
    call = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
    try:
        return await wait_shielded(call)
    except asyncio.CancelledError:
        # A thread cannot be cancelled, and the caller's cleanup must not run concurrently with it.
        while not call.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([call])
        call.exception()  # The cancellation takes precedence over an error.
        raise


@asynccontextmanager
async def enter_store[T](
    store: BackupStore, manager: AbstractContextManager[T]
) -> AsyncIterator[T]:
    """Enter and leave a context manager with `call_store`. It does not see the block's errors."""
    stack = ExitStack()
    try:
        yield await call_store(store, stack.enter_context, manager)
    finally:
        await call_store(store, stack.close)


def read_ahead[U, T](
    store: BackupStore, read: Callable[[U], T], items: Iterable[U]
) -> Generator[T]:
    """Yield `read(item)` for each item in order, overlapping the requests to a remote store."""
    if not store.is_remote:
        yield from map(read, items)
        return
    pending = deque[Future[T]]()
    with ThreadPoolExecutor(READ_AHEAD) as pool:
        for item in items:
            pending.append(pool.submit(read, item))
            if len(pending) == READ_AHEAD:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
