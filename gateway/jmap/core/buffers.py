"""Limits the memory that requests and whole messages take together."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from mailraft.wire import errors
from mailraft.wire.memory import MIB, process_budget

WAIT_MAX_S: Final = 30.0
_GUARANTEED_BYTES: Final = 4 * MIB


class BufferPool:
    """Admits work by its size. Work that exceeds the capacity runs alone.

    The capacity also applies to a process without a memory budget.
    A task must not reserve from a pool in which it has a reservation, or it could wait for itself.
    """

    def __init__(self, name: str, capacity_bytes: int) -> None:
        self.capacity_bytes = process_budget.scale(capacity_bytes)
        self._memory = process_budget.get_pool(name, _GUARANTEED_BYTES)
        self.used_bytes = 0
        self._turn = asyncio.Lock()  # Small reservations must not starve a large one.
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, size_bytes: int) -> AsyncIterator[BufferReservation]:
        """Hold memory until the block ends. Raises OverloadedError if none becomes free."""
        try:
            async with asyncio.timeout(WAIT_MAX_S), self._turn:
                while self.used_bytes and self.used_bytes + size_bytes > self.capacity_bytes:
                    self._released.clear()
                    await self._released.wait()
                await self._memory.acquire(size_bytes)
        except TimeoutError:
            raise errors.OverloadedError("the buffers of the JMAP server are full") from None
        reservation = BufferReservation(self)
        reservation.grow(size_bytes)
        try:
            yield reservation
        finally:
            self.used_bytes -= reservation.size_bytes
            self._memory.release(size_bytes)
            self._released.set()


class BufferReservation:
    """The share of one task in a pool."""

    def __init__(self, pool: BufferPool) -> None:
        self._pool = pool
        self.size_bytes = 0

    def grow(self, size_bytes: int) -> None:
        """Count memory that is already in use, which delays the admission of other work."""
        self.size_bytes += size_bytes
        self._pool.used_bytes += size_bytes

    def check(self) -> None:
        """Raise OverloadedError if the other reservations have outgrown the pool."""
        if self._pool.used_bytes - self.size_bytes > self._pool.capacity_bytes:
            raise errors.OverloadedError("the buffers of the JMAP server are full")
