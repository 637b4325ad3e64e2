"""A quick first attempt needs no RoutedCall, and a RoutedCall adopts any other first attempt."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.unit.router.aio.test_hedging import KIND, experienced, read
from tests.unit.router.fakes import delivery_to, dispatching, fake_cluster, method

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core.call import Call
from mailraft.v1 import common_pb2
from mailraft.wire import errors

GET, LOCAL = method("GetMessage"), common_pb2.CONSISTENCY_LOCAL


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts so that no attempt times out on a slow machine."""
    for name in (
        "aio.pool.CONNECT_TIMEOUT_S",
        "core.attempts.TRY_TIMEOUT_S",
        "core.call.SILENT_S",
    ):
        monkeypatch.setattr(f"mailraft.router.{name}", 60.0)


def left_behind(dispatcher: Dispatcher) -> bool:
    """Return True if the dispatcher still tracks any attempt, queued item or timer entry."""
    return (
        any(each.open for each in dispatcher.nodes.pool.loads._loads.values())
        or any(each._open for each in dispatcher.lanes._lanes.values())
        or any(each.deadlines_s for each in dispatcher._fast_path._timers.values())
    )


async def test_a_quick_first_attempt_needs_no_routed_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fast path completes calls without a RoutedCall and still adds to the retry budget."""
    monkeypatch.setattr("mailraft.router.aio.dispatch.Call", None)
    async with fake_cluster() as cluster, dispatching(cluster) as dispatcher:
        budget = dispatcher.nodes.balancer.retries.budget
        while budget.spend():
            pass
        for _ in range(3):
            assert (await dispatcher.deliver(delivery_to("ada"))).recipients[0].message_id
            await dispatcher.unary(GET, read("ada", LOCAL))
        assert [budget.spend(), budget.spend()] == [True, False]
        assert not left_behind(dispatcher)


@pytest.mark.parametrize("slow", [False, True])
@pytest.mark.parametrize("end", ["answered", "refused", "cancelled"])
async def test_an_attempt_is_sent_once_and_leaves_no_state(
    end: str, slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An attempt is sent once and cleaned up, however it ends and whether or not it was adopted."""
    arrived, taken_over, gate = asyncio.Event(), asyncio.Event(), asyncio.Event()
    monkeypatch.setattr(Call, "second", lambda _: taken_over.set())

    async def answer(_: Any) -> None:
        arrived.set()
        await gate.wait()
        if end == "refused":
            raise errors.MessageNotFoundError

    async with fake_cluster(nodes=1) as cluster, dispatching(cluster) as dispatcher:
        cluster.nodes[1].hooks["GetMessage"] = answer
        if slow:
            experienced(dispatcher.nodes.balancer.hedging, KIND)
        task = asyncio.create_task(dispatcher.unary(GET, read("ada", LOCAL)))
        await arrived.wait()
        if slow:
            await taken_over.wait()
        if end == "cancelled":
            task.cancel()
        gate.set()
        [outcome] = await asyncio.gather(task, return_exceptions=True)
        kinds = {"refused": errors.MessageNotFoundError, "cancelled": asyncio.CancelledError}
        assert isinstance(outcome, kinds.get(end, GET.response))
        assert cluster.total("GetMessage") == 1
        assert not left_behind(dispatcher)
