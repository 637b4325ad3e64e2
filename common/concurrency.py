"""Runs asynchronous functions with bounded concurrency."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable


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
