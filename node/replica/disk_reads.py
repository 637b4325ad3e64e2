"""Runs long reads on the store's reader threads, so that a slow disk does not stop the event loop.

A function that runs there should use bulk scans and multi-gets (see engine/body_scan.py).

Background work and the fetches of an export read bodies on other threads. That alone would not free
the event loop, because the RocksDB binding releases the GIL for no read except a multi-get. A
multi-get therefore loads the next bodies into a cache, in which the scan then finds them. Scans of
metadata use readahead.

Some reads remain on the event loop: metadata lookups, a client's read of one small body, the log
entries for a follower that catches up, and the log during a forced recovery.

A second process could read a checkpoint instead, but that would keep every deleted body of the
node on the disk for the hours that a backup or a scrub takes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from mailraft.common.background import count_cpu
from mailraft.node.common.interfaces import Entry, GroupId, LogCorruptError, View
from mailraft.node.common.throttle import StepSizer
from mailraft.node.engine.errors import EngineError, StoreClosedError
from mailraft.node.engine.store import NodeStore
from mailraft.node.engine.view import StateView

FORK_POLL_S = 0.01


async def read[Result](
    readers: Executor, function: Callable[[], Result], sizer: StepSizer | None = None
) -> Result:
    """Return the result of a function that runs on a reader thread. Raises StoreClosedError.

    Its duration is added to the current step of `sizer`.
    """
    if sizer is not None:
        function = sizer.measure()(function)
    try:
        future = readers.submit(copy_context().run, count_cpu()(function))
    except RuntimeError as error:
        raise StoreClosedError(f"the store cannot be read: {error}") from error
    try:
        if future.done():  # A simulated disk has no threads.
            await asyncio.sleep(0)
            return future.result()
        return await asyncio.wrap_future(future)
    finally:
        del future  # Its error would form a reference cycle, which keeps the scan open.


async def iterate[Result](
    readers: Executor, steps: Iterator[Result], sizer: StepSizer | None = None
) -> AsyncIterator[Result]:
    """Yield the items of an iterator that advances on a reader thread."""
    while (step := await read(readers, lambda: next(steps, None), sizer)) is not None:
        yield step


async def read_entries(
    store: NodeStore,
    group: GroupId,
    first: int,
    last: int,
    max_bytes: int,
    sizer: StepSizer | None = None,
) -> Sequence[Entry]:
    """Return the result of GroupLog.entries. Raises LogCorruptError or UnknownGroupError."""
    log = store.log(group).detach()
    try:
        return await read(store.readers, partial(log.entries, first, last, max_bytes), sizer)
    except LogCorruptError:
        # A concurrent compaction or truncation looks like damage, which would quarantine the
        # replica. Only a read on the event loop excludes both.
        return store.log(group).entries(first, last, max_bytes)


async def copy_fork_step(
    store: NodeStore, parent: GroupId, sizer: StepSizer | None = None
) -> tuple[int, int]:
    """Copy the next keys of an incomplete fork, and return their bytes and their number."""
    if store.forks.is_reading(parent):  # A split and a forced recovery can both be copying.
        await asyncio.sleep(FORK_POLL_S)
        return 0, 0
    sizer = sizer or StepSizer()
    cursor = store.forks.open_cursor(parent)
    try:
        step = await read(store.readers, partial(cursor.read, sizer.scale), sizer)
        with sizer.measure():
            store.forks.write_step(parent, cursor, step)
    except BaseException:
        # The cursor has passed rows that were not written.
        store.forks.close_cursor(parent)
        raise
    return step.size_bytes, len(step.rows)


async def prefetch_bodies(view: View, positions: Sequence[tuple[int, int]]) -> None:
    """Load bodies into the blob cache. The read that follows reports any error."""
    if positions and isinstance(view, StateView):
        with suppress(EngineError):
            await read(view.readers, partial(view.load_bodies, positions))


async def prefetch_rows(view: View, row_keys: Sequence[bytes]) -> None:
    """Load state rows into the block cache. The read that follows reports any error."""
    if row_keys and isinstance(view, StateView):
        with suppress(EngineError):
            await read(view.readers, partial(view.get_many, row_keys))
