"""Tests that long calls yield to the event loop fairly and still complete."""

from __future__ import annotations

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest
from tests.unit.node.services.test_node import ALICE, BOB, MAIL, delivery, item, start_fake_node

from mailraft.node.services import time_slicing
from mailraft.v1 import batch_pb2, delivery_pb2
from mailraft.wire.fairness.account_shares import current_account
from virtual_time import run_in_virtual_time


async def test_a_call_runs_until_its_time_slice_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call yields to the event loop only after its time slice has expired."""
    other_work_ran = asyncio.Event()
    monkeypatch.setattr(time_slicing, "CALL_SLICE_S", 60.0)
    step = time_slicing.CallTimeSlice()
    asyncio.get_running_loop().call_soon(other_work_ran.set)
    await step.yield_if_expired()
    assert not other_work_ran.is_set()
    monkeypatch.setattr(time_slicing, "CALL_SLICE_S", 0.0)
    await time_slicing.CallTimeSlice().yield_if_expired()
    assert other_work_ran.is_set()


async def test_time_slices_of_several_calls_alternate(monkeypatch: pytest.MonkeyPatch) -> None:
    """Waiting calls get time slices in round-robin order, one per event loop iteration."""
    monkeypatch.setattr(time_slicing, "CALL_SLICE_S", 0.0)
    ran: list[tuple[int, int]] = []
    iteration = 0

    async def work(call: int) -> None:
        step = time_slicing.CallTimeSlice()
        for _ in range(5):
            await step.yield_if_expired()
            ran.append((iteration, call))

    tasks = [asyncio.create_task(work(call)) for call in range(3)]
    while not all(each.done() for each in tasks):
        await asyncio.sleep(0)
        iteration += 1
    assert [call for _, call in ran] == [0, 1, 2] * 5
    assert len({iteration for iteration, _ in ran}) == len(ran)


async def test_a_cancelled_call_does_not_block_the_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that is cancelled while it waits for a time slice does not block other calls."""
    monkeypatch.setattr(time_slicing, "CALL_SLICE_S", 0.0)
    cancelled, remaining = (
        asyncio.create_task(time_slicing.CallTimeSlice().yield_if_expired()) for _ in "12"
    )
    await asyncio.sleep(0)
    cancelled.cancel()
    async with asyncio.timeout(5):
        await remaining
    assert cancelled.cancelled()


@pytest.mark.parametrize("batched", [False, True])
async def test_a_call_with_many_messages_yields_between_them(
    batched: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Appends, deliveries and batches check their time slice for each message."""
    count, checks = 20, 0
    real = time_slicing.CallTimeSlice.yield_if_expired

    async def counted(step: time_slicing.CallTimeSlice) -> None:
        nonlocal checks
        checks += 1
        await real(step)

    monkeypatch.setattr(time_slicing, "CALL_SLICE_S", 0.0)
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        await calls.create(BOB)
        monkeypatch.setattr(time_slicing.CallTimeSlice, "yield_if_expired", counted)
        deliveries = [delivery(MAIL, ALICE, BOB) for _ in range(count)]
        if batched:
            request = batch_pb2.ExecuteRequest()
            for each in deliveries:
                one = delivery_pb2.DeliverMessagesRequest(deliveries=[each])
                request.items.add(deliver_messages=one)
            results = (await calls.batch.Execute(request)).results
            assert all(each.HasField("deliver_messages") for each in results)
        else:
            assert all(not one.code for each in await calls.deliver(*deliveries) for one in each)
            response = await calls.append(ALICE, *(item(MAIL) for _ in range(count)))
            assert len(response.messages) == count
        assert checks >= 2 * count


class SaturatedNode:
    """Runs reads on a virtual clock, which only advances by the work that is simulated."""

    def __init__(self, monkeypatch):
        self.loop = asyncio.get_running_loop()
        self.used_s = Counter()
        monkeypatch.setattr(time_slicing, "time", SimpleNamespace(monotonic=self.loop.time))
        self.scheduler = time_slicing.ReadScheduler()
        self.call = SimpleNamespace(deadline_s=1e6, node=SimpleNamespace(now_s=self.loop.time))

    @property
    def now_s(self):
        return self.loop.time()

    def work(self, name, duration_s):
        self.loop.advance(duration_s)
        self.used_s[name] += duration_s

    async def read(self, account, slices, slice_s):
        def scan():
            for _ in range(slices - 1):
                self.work(account, slice_s)
                yield None
            self.work(account, slice_s)

        current_account.set(account)
        await self.scheduler.wait_for_slice(self.call)
        await self.scheduler.run(scan(), SimpleNamespace(pin=lambda: None), self.call)

    async def keep_reading(self, *arguments):
        while True:
            await self.read(*arguments)
            await asyncio.sleep(0)

    async def run_beside(self, reads, iteration_s, duration_s):
        """Do other work in each iteration of the loop, and return the longest iteration."""
        tasks = [asyncio.create_task(each) for each in reads]
        longest_s = 0.0
        while self.now_s < duration_s:
            started_s = self.now_s
            self.work("other", iteration_s)
            await asyncio.sleep(0)
            longest_s = max(longest_s, self.now_s - started_s)
        for each in tasks:
            each.cancel()
        return longest_s


@pytest.mark.parametrize("iteration_s", [0.001, 0.03])
@pytest.mark.parametrize(("slices", "slice_s"), [(1, 0.002), (50, 0.01)])
def test_reads_get_their_share_of_a_saturated_loop(monkeypatch, iteration_s, slices, slice_s):
    """Reads neither starve nor take over, however long the iterations of the loop are."""

    async def run():
        node = SaturatedNode(monkeypatch)
        reads = [node.keep_reading(f"user{number}", slices, slice_s) for number in range(200)]
        longest_s = await node.run_beside(reads, iteration_s, 5)
        return node.used_s, longest_s

    used_s, longest_s = run_in_virtual_time(run())
    assert 0.25 <= 1 - used_s["other"] / used_s.total() <= 0.55
    assert longest_s < 0.15
    assert all(used_s[f"user{number}"] for number in range(100))


@pytest.mark.parametrize("count", [1, 8])
def test_a_short_read_does_not_wait_for_the_scans_of_another_account(monkeypatch, count):
    """Its first slice starts at once, although the scans have used up the share of all reads."""

    async def run():
        node = SaturatedNode(monkeypatch)
        waits_s = []

        async def read_now_and_then():
            while True:
                await asyncio.sleep(0.097)
                started_s = node.now_s
                await node.read("quiet", 1, 0.001)
                waits_s.append(node.now_s - started_s - 0.001)

        scans = [node.keep_reading("busy", 50, 0.01) for _ in range(count)]
        await node.run_beside([*scans, read_now_and_then()], 0.001, 3)
        return waits_s

    waits_s = run_in_virtual_time(run())
    assert len(waits_s) > 20
    assert max(waits_s[1:]) == pytest.approx(0, abs=1e-6)
