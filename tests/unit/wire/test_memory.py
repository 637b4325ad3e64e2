"""Tests of the memory budget and its pools."""

from __future__ import annotations

import asyncio

import pytest

from mailraft.wire import errors
from mailraft.wire.memory import MIB, MemoryBudget


@pytest.fixture
def budget() -> MemoryBudget:
    """Return a budget of 1,000 bytes with a headroom of 100."""
    budget = MemoryBudget()
    budget.limit_bytes = 1000
    budget.update(750)
    return budget


def test_without_a_limit_nothing_changes() -> None:
    """Caches keep their sizes, and any reservation succeeds."""
    budget = MemoryBudget()
    assert budget.scale(64 * MIB) == 64 * MIB
    assert budget.get_pool("a", 0).try_reserve(2**60)


def test_a_full_pool_does_not_starve_another(budget: MemoryBudget) -> None:
    """Pools share the headroom, and each keeps its guaranteed size."""
    other = budget.get_pool("b", 10)
    with budget.get_pool("a", 10).hold(100):
        other.reserve(10)
        with pytest.raises(errors.OverloadedError, match="memory_budget_bytes"):
            other.reserve(1)
    assert other.try_reserve(90)
    assert other.rejections == 1


def test_a_pool_leaves_its_margin(budget: MemoryBudget) -> None:
    """The margin of a pool stays available to the others."""
    pool = budget.get_pool("a", 0, margin_bytes=40)
    pool.reserve(60)
    assert not pool.try_reserve(1)


def test_large_work_runs_alone_if_it_fits_at_all(budget: MemoryBudget) -> None:
    """A reservation above the headroom is admitted up to the critical size."""
    pool = budget.get_pool("a", 10)
    assert not pool.try_reserve(201)
    assert pool.try_reserve(200)
    assert not pool.try_reserve(1)


def test_a_critical_process_slows_down_without_stopping(budget: MemoryBudget) -> None:
    """Each measurement admits one reservation."""
    pool = budget.get_pool("a", 10)
    for _ in range(2):
        budget.update(990)
        assert pool.try_reserve(1)
        assert not pool.try_reserve(1)


async def test_waiters_are_admitted_in_order(budget: MemoryBudget) -> None:
    """Small work does not overtake large work, and a lower resident size admits both."""
    pool = budget.get_pool("a", 0)
    pool.reserve(50)
    waiters = asyncio.gather(pool.acquire(80), pool.acquire(1))
    await asyncio.sleep(0)
    assert pool.used_bytes == 50
    budget.update(0)
    await waiters
    assert pool.used_bytes == 131


@pytest.mark.parametrize("is_granted", [False, True])
async def test_a_cancelled_waiter_keeps_nothing(budget: MemoryBudget, is_granted: bool) -> None:
    """The memory is free even if the cancellation directly follows the grant."""
    pool = budget.get_pool("a", 0)
    with pool.hold(100):
        waiter = asyncio.create_task(pool.acquire(100))
        await asyncio.sleep(0)
        if not is_granted:
            waiter.cancel()
    waiter.cancel()
    await asyncio.wait([waiter])
    assert budget.reserved_bytes == 0


def test_a_registration_ends_with_its_owner(budget: MemoryBudget) -> None:
    """The sizes of one kind add up, and the budget keeps no cache alive."""
    owners = [frozenset("ab"), frozenset("cde")]
    budget.register("cache", owners[0], len, 10)
    budget.register("cache", owners[1], len, 10)
    assert budget.measure_usage() == {"cache": 5}
    owners.pop()
    assert budget.measure_usage() == {"cache": 2}
    assert budget.sum_capacities() == {"cache": 10}
