"""Tests that long calls yield to the event loop fairly and still complete."""

from __future__ import annotations

import asyncio

import pytest
from tests.unit.node.services.test_node import ALICE, BOB, MAIL, delivery, item, start_fake_node

from mailraft.node.services import time_slicing
from mailraft.v1 import batch_pb2, delivery_pb2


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
