"""Tests that concurrent LMTP transactions start their calls together, and never wait forever."""

from __future__ import annotations

import asyncio

import pytest

from mailraft.gateway.delivery import call_groups
from mailraft.gateway.delivery.call_groups import FULL_GROUP_CALLS, TRANSACTIONS_MIN, CallGroups


class HangingCalls:
    """Makes calls that run until they are cancelled."""

    def __init__(self):
        self.transactions = list(range(TRANSACTIONS_MIN))
        self.groups, self.tasks, self.started = CallGroups(self.transactions), [], 0

    async def _call(self):
        async with self.groups.join():
            self.started += 1
            await asyncio.Event().wait()

    async def step(self, add=0, end=()):
        """Add and end calls, and return how many have started in total."""
        self.tasks += [asyncio.create_task(self._call()) for _ in range(add)]
        for number in end:
            self.tasks[number].cancel()
        for _ in range(5):
            await asyncio.sleep(0)
        return self.started


@pytest.fixture
async def calls(monkeypatch):
    """Yield calls whose groups have no time limit."""
    monkeypatch.setattr(call_groups, "WAIT_MAX_S", 3600)
    hanging = HangingCalls()
    yield hanging
    await hanging.step(end=range(len(hanging.tasks)))


async def test_calls_wait_for_the_whole_previous_group(calls):
    """The first call starts at once, and a call that is cancelled while it waits blocks nothing."""
    assert await calls.step(add=1) == 1
    assert await calls.step(add=2) == 1
    assert await calls.step(end=[0]) == 3
    assert await calls.step(add=1, end=[1]) == 3
    assert await calls.step(end=[3, 2]) == 3
    assert await calls.step(add=2) == 5


async def test_a_full_group_and_a_quiet_gateway_do_not_wait(calls):
    """Calls wait only if that can make their batch worthwhile."""
    await calls.step(add=1)
    assert await calls.step(add=FULL_GROUP_CALLS - 1) == 1
    assert await calls.step(add=1) == 1 + FULL_GROUP_CALLS
    calls.transactions.pop()
    assert await calls.step(add=1) == 2 + FULL_GROUP_CALLS


async def test_a_hanging_call_does_not_stop_the_others(calls, monkeypatch):
    """The mail for an unavailable shard delays other mail only for a limited time."""
    monkeypatch.setattr(call_groups, "WAIT_MAX_S", 0.01)
    await calls.step(add=1)
    async with asyncio.timeout(30), calls.groups.join():
        assert not calls.tasks[0].done()
