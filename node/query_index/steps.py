"""Lets the generators of the query index wait for other work.

A generator can be abandoned wherever it yields, so the index must be consistent at every yield.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress

from mailraft.common.concurrency import wait_shielded
from mailraft.node.mailstore.queries.text_conditions import Pause

type Steps[Result] = Generator[Pause, None, Result]


def wait_for[Result](start: Callable[[], Awaitable[Result]]) -> Steps[Result]:
    """Pause until an asynchronous function has finished, and return its result."""
    results: list[Result] = []

    async def store_result() -> None:
        results.append(await start())

    yield store_result()
    return results[0]


async def run_in_thread[Result](function: Callable[[], Result]) -> Result:
    """Call a function on a worker thread.

    A cancellation waits for the function, so that the caller holds its lock until then.
    """
    future = asyncio.get_running_loop().run_in_executor(None, function)
    try:
        return await wait_shielded(future)
    finally:
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([future])
