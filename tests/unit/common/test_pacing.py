"""Tests that long requests yield to short ones, take turns, and still get their share."""

import asyncio
import functools
import time
from collections import Counter
from unittest import mock

import pytest

from mailraft.common import pacing
from mailraft.common.current_account import current_account
from mailraft.common.pacing import Pacer, iterate_paced
from virtual_time import in_virtual_time

STEP_S = pacing.TIME_SLICE_S / 4 + 1e-9


class SimulatedServer:
    """Records the work on an event loop whose clock advances only by that work."""

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        self.used_s = Counter()

    def work(self, duration_s=STEP_S):
        self.loop.advance(duration_s)
        self.used_s[current_account.get()] += duration_s

    def start(self, account, request):
        async def run():
            current_account.set(account)
            await request()

        return asyncio.create_task(run())

    async def compute(self, step_s=STEP_S):
        pacer = Pacer()
        while True:
            self.work(step_s)
            await pacer.checkpoint()

    async def compute_with_two_pacers(self):
        pacer = Pacer()
        self.work()
        async for _ in iterate_paced(range(10**9)):
            self.work()
            await pacer.checkpoint()

    async def stream(self):
        pacer = Pacer()
        while True:
            await asyncio.sleep(0)
            self.work(2 * STEP_S)
            await pacer.checkpoint(is_long=True)

    async def count_slices_during(self, iterations):
        """Return how many time slices a request with this many steps has to wait for."""
        start_s = self.loop.time()
        for _ in range(iterations):
            await asyncio.sleep(0)
        return (self.loop.time() - start_s) / pacing.TIME_SLICE_S


def with_virtual_cpu_time(test):
    """Let all virtual time of a test count as CPU time."""

    @functools.wraps(test)
    async def run(**arguments):
        with mock.patch.object(time, "thread_time", time.monotonic):
            await test(**arguments)

    return run


@pytest.mark.parametrize("kind", ["compute", "compute_with_two_pacers", "stream"])
@pytest.mark.parametrize("count", [1, 32])
@in_virtual_time
@with_virtual_cpu_time
async def test_a_short_request_waits_for_one_slice(kind, count):
    """Neither the number of long requests nor its own ten steps multiply its wait."""
    server = SimulatedServer()
    for _ in range(count):
        server.start("busy", getattr(server, kind))
    await server.count_slices_during(50)
    waits = [await server.count_slices_during(10) for _ in range(100)]
    assert max(waits) <= 1.5
    assert sum(waits) >= 30


@in_virtual_time
@with_virtual_cpu_time
async def test_a_request_that_only_waited_needs_no_turn():
    """Its slice expires during its I/O, but it continues in the next iteration."""
    server = SimulatedServer()
    for _ in range(32):
        server.start("", server.compute)
    pacer = Pacer()
    for _ in range(10):
        await asyncio.sleep(5 * pacing.TIME_SLICE_S)
        start_s = server.loop.time()
        await pacer.checkpoint()
    assert server.loop.time() - start_s <= 1.5 * pacing.TIME_SLICE_S


@in_virtual_time
@with_virtual_cpu_time
async def test_accounts_take_turns():
    """An account with one long request gets as much time as one with eight."""
    server = SimulatedServer()
    for account in ["busy"] * 8 + ["quiet"]:
        server.start(account, server.compute)
    await asyncio.sleep(1)
    assert server.used_s["quiet"] / server.used_s["busy"] == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("iteration_s", [0.001, 0.03])
@pytest.mark.parametrize(("count", "step_s"), [(8, STEP_S), (200, STEP_S), (200, 0.01)])
@in_virtual_time
@with_virtual_cpu_time
async def test_long_requests_get_their_share_of_a_saturated_loop(iteration_s, count, step_s):
    """They neither starve nor take over, however long the iterations and their own steps are."""
    server = SimulatedServer()
    for number in range(count):
        server.start(f"user{number}", functools.partial(server.compute, step_s))
    await server.count_slices_during(3)
    server.used_s.clear()
    iterations_s = []
    while server.used_s.total() < 5:
        server.work(iteration_s)
        iterations_s.append(await server.count_slices_during(1) * pacing.TIME_SLICE_S)
    share = 1 - server.used_s[""] / server.used_s.total()
    assert 0.25 <= share <= (0.55 if step_s == STEP_S else 0.8)
    assert max(iterations_s[10:]) <= 2 * pacing.ROUND_MAX_S
    assert len(server.used_s) == count + 1


@in_virtual_time
@with_virtual_cpu_time
async def test_the_tasks_of_a_pacer_share_a_turn():
    """The items of a batch resume in one iteration, so that they can share a log entry."""
    server = SimulatedServer()
    pacer = Pacer()
    resumed = []

    async def run_item():
        await pacer.checkpoint(is_long=True)
        resumed.append(server.loop.time())

    server.start("other", server.compute)
    server.work(pacing.TIME_SLICE_S)
    await asyncio.gather(*(run_item() for _ in range(20)))
    assert len(set(resumed)) == 1


@in_virtual_time
@with_virtual_cpu_time
async def test_a_cancelled_wait_blocks_nobody():
    """Neither the next request nor the next use of the same pacer waits for its turn in vain."""
    pacer = Pacer()
    cancelled = asyncio.create_task(pacer.wait_for_turn())
    await asyncio.sleep(0)
    assert pacing.has_waiting_requests()
    cancelled.cancel()
    await Pacer().wait_for_turn()
    await pacer.wait_for_turn()
    assert not pacing.has_waiting_requests()
