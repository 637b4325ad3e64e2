"""Runs asynchronous functions with bounded concurrency, and waits for shared work."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any


async def run_concurrently[T](work: Iterable[Callable[[], Awaitable[T]]], limit: int) -> list[T]:
    """Run the functions, at most `limit` at a time, and return their results in completion order.

    `work` is consumed lazily, so it may be long.
    """
    pending, results = iter(work), list[T]()

    async def worker() -> None:
        for each in pending:
            results.append(await each())

    workers = [asyncio.create_task(worker()) for _ in range(limit)]
    try:
        await asyncio.gather(*workers)
    finally:
        for each in workers:
            each.cancel()
        await asyncio.wait(workers)
    return results


async def wait_shielded[T](future: asyncio.Future[T]) -> T:
    """Return the result of a future, which continues if the caller is cancelled.

    `asyncio.shield` logs a traceback if the future fails after that, although a failure of shared
    work, such as a refused connection, is expected and reaches the other callers.
    """
    if not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            future.remove_done_callback(_discard_error)
            future.add_done_callback(_discard_error)
            raise
    return future.result()


def _discard_error(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()
