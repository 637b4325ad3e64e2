"""A quick first attempt needs no RoutedCall, and a RoutedCall adopts any other first attempt."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from tests.unit.router.aio.test_hedging import KIND, make_read, prime_latencies
from tests.unit.router.fakes import fake_cluster, find_method, make_delivery, open_dispatcher

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.core.call import RoutedCall
from mailraft.v1 import common_pb2
from mailraft.wire import errors

GET, LOCAL = find_method("GetMessage"), common_pb2.CONSISTENCY_LOCAL


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeouts so that no attempt times out on a slow machine."""
    for name in (
        "aio.pool.CONNECT_TIMEOUT_S",
        "core.attempts.ATTEMPT_TIMEOUT_S",
        "core.call.LEADER_SILENT_S",
    ):
        monkeypatch.setattr(f"mailraft.router.{name}", 60.0)


def has_leftover_state(dispatcher: Dispatcher) -> bool:
    """Return True if the dispatcher still tracks any attempt, queued item or timer entry."""
    return (
        any(each.in_flight for each in dispatcher.nodes.pool.loads._loads.values())
        or any(each._pending for each in dispatcher.queues._queues.values())
        or any(each.deadlines_s for each in dispatcher._fast_path._timers.values())
    )


async def test_a_quick_first_attempt_needs_no_routed_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fast path completes calls without a RoutedCall and still adds to the retry budget."""
    monkeypatch.setattr("mailraft.router.aio.dispatch.RoutedCall", None)
    async with fake_cluster() as cluster, open_dispatcher(cluster) as dispatcher:
        budget = dispatcher.nodes.balancer.retries.budget
        while budget.spend():
            pass
        for _ in range(3):
            assert (await dispatcher.deliver(make_delivery("ada"))).recipients[0].message_id
            await dispatcher.unary(GET, make_read("ada", LOCAL))
        assert [budget.spend(), budget.spend()] == [True, False]
        assert not has_leftover_state(dispatcher)


@pytest.mark.parametrize("slow", [False, True])
@pytest.mark.parametrize("end", ["answered", "refused", "cancelled"])
async def test_an_attempt_is_sent_once_and_leaves_no_state(
    end: str, slow: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An attempt is sent once and cleaned up, however it ends and whether or not it was adopted."""
    arrived, adopted, gate = asyncio.Event(), asyncio.Event(), asyncio.Event()
    monkeypatch.setattr(RoutedCall, "plan_hedge", lambda _: adopted.set())

    async def respond(_: Any) -> None:
        arrived.set()
        await gate.wait()
        if end == "refused":
            raise errors.MessageNotFoundError

    async with fake_cluster(nodes=1) as cluster, open_dispatcher(cluster) as dispatcher:
        cluster.nodes[1].hooks["GetMessage"] = respond
        if slow:
            prime_latencies(dispatcher.nodes.balancer.hedging, KIND)
        task = asyncio.create_task(dispatcher.unary(GET, make_read("ada", LOCAL)))
        await arrived.wait()
        if slow:
            await adopted.wait()
        if end == "cancelled":
            task.cancel()
        gate.set()
        [outcome] = await asyncio.gather(task, return_exceptions=True)
        kinds = {"refused": errors.MessageNotFoundError, "cancelled": asyncio.CancelledError}
        assert isinstance(outcome, kinds.get(end, GET.response))
        assert cluster.count_calls("GetMessage") == 1
        assert not has_leftover_state(dispatcher)
