"""Keeps long computations from blocking the event loop that all connections share."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeVar

T = TypeVar("T")

# Another user's command needs about ten iterations of the event loop, and a long computation runs
# for one time slice in each of them.
TIME_SLICE_S: Final = 0.001
# Each of several tasks also does I/O outside its time slices, so these are shorter.
CONTENDED_SLICE_S: Final = 0.0005


class Pacer:
    """Divides a long computation into time slices, so that other connections can run in between."""

    def __init__(self) -> None:
        self._slice_end_s = time.monotonic() + TIME_SLICE_S

    async def checkpoint(self) -> None:
        """Yield to the event loop if the current time slice is used up."""
        if time.monotonic() >= self._slice_end_s:
            await asyncio.sleep(0)
            self._slice_end_s = time.monotonic() + TIME_SLICE_S


class SharedPacer(Pacer):
    """Makes concurrent tasks take turns, with one time slice in an iteration of the event loop."""

    def __init__(self) -> None:
        super().__init__()
        self._queue, self._waiting = asyncio.Lock(), 0

    async def checkpoint(self) -> None:
        """Wait behind the other tasks if the current time slice is used up."""
        if time.monotonic() >= self._slice_end_s:
            self._waiting += 1
            try:
                async with self._queue:
                    await super().checkpoint()
                    if self._waiting > 1:
                        self._slice_end_s = min(
                            self._slice_end_s, time.monotonic() + CONTENDED_SLICE_S
                        )
            finally:
                self._waiting -= 1


async def iterate_paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Iterate over the items, and yield to the event loop after each time slice."""
    pacer = Pacer()
    for item in items:
        yield item
        await pacer.checkpoint()
