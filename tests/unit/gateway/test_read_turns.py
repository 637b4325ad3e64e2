"""Large reads take turns, and one that hangs does not keep the others waiting."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from mailraft.gateway.mailboxes import read_ahead


async def test_turns_are_limited_and_expire():
    """A turn that has expired is not returned a second time when its read ends."""
    client, running = Mock(), []

    async def read(barrier):
        async with read_ahead.take_turn(client):
            running.append(barrier)
            await barrier.wait()

    for _ in range(2):
        barrier = asyncio.Barrier(read_ahead.LARGE_READS_MAX + 1)
        reads = asyncio.gather(*(read(barrier) for _ in range(barrier.parties)))
        await asyncio.sleep(0)
        assert running.count(barrier) == read_ahead.LARGE_READS_MAX
        await reads
