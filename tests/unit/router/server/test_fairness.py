"""Tests of the admission step in a router, whose dispatcher the tests control."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from tests.unit.router.fakes import FakeCluster, make_delivery
from tests.unit.router.server.test_service import call, run_router

from grpc_servers import each_grpc_server  # noqa: F401 - a fixture
from mailraft.v1 import admin_pb2, batch_pb2, common_pb2, delivery_pb2, message_service_pb2
from mailraft.wire import errors
from mailraft.wire.credentials import OWN_CONNECTION, Insecure, open_channel
from mailraft.wire.fairness import fair_queue, seat_limit
from mailraft.wire.fairness.usage import process_usage
from mailraft.wire.server import admission
from memory_pressure import limit_memory
from waiting import wait_until

SEATS = 2
DEADLINE_S = 30.0


class FullRouter:
    """A router whose dispatcher holds the calls for one account until the test releases them."""

    def __init__(self, cluster: FakeCluster, channel: grpc.aio.Channel, port: int) -> None:
        self.cluster = cluster
        self.channel = channel
        self.address = f"127.0.0.1:{port}"
        self.released = asyncio.Event()
        self.dispatched = 0
        self.held: Any = None
        self.calls: list[asyncio.Task[Any]] = []

    async def dispatch(self, method: Any, request: Any, _deadline_s: float) -> Any:
        """Replace the dispatcher."""
        self.dispatched += 1
        if request == self.held:
            await self.released.wait()
        return method.response()

    def make_request(self, kind: str, shard: int) -> Any:
        """Return a read, a batch or a delivery for an account of a shard."""
        account = self.cluster.find_account_in(shard)
        read = message_service_pb2.GetMessageRequest(account_id=account, message_id="M1")
        return {
            "read": read,
            "batch": batch_pb2.ExecuteRequest(items=[batch_pb2.BatchItem(get_message=read)]),
            "delivery": delivery_pb2.DeliverMessagesRequest(deliveries=[make_delivery(account)]),
        }[kind]

    async def send(self, request: Any, channel: grpc.aio.Channel | None = None) -> None:
        """Send a request, and raise its API error if it fails."""
        try:
            await call(channel or self.channel, request, timeout=DEADLINE_S)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None

    async def fill(self, request: Any, waiting: int) -> None:
        """Take all seats for a request, and let further calls wait."""
        self.held = request
        self.calls += [asyncio.create_task(self.send(request)) for _ in range(SEATS + waiting)]
        totals = process_usage.find_totals("plaintext")
        await wait_until(lambda: self.dispatched >= SEATS and totals.waiting >= waiting)


@pytest.fixture
async def router(
    each_grpc_server: None,  # noqa: ARG001, F811 - it must precede the start of the router
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[FullRouter]:
    """Yield a router with few seats, in front of three shards of which 0 and 2 share a leader."""
    monkeypatch.setattr(fair_queue, "BULKHEAD_SEATS_MIN", SEATS)
    # On a slow machine, the limit would otherwise add seats during a test.
    for name in ("PROBE_MIN_S", "PROBE_MAX_S", "ROUND_MIN_S"):
        monkeypatch.setattr(seat_limit, name, 3_600)
    async with run_router(nodes=2, shards=3) as (cluster, server, channel):
        full = FullRouter(cluster, channel, server.port)
        monkeypatch.setattr(server.dispatcher, "unary", full.dispatch)
        yield full
        full.released.set()
        await asyncio.gather(*full.calls)


@pytest.mark.parametrize("kind", ["read", "batch", "delivery"])
async def test_only_calls_for_the_slow_node_wait(router: FullRouter, kind: str) -> None:
    """The waiting calls are not dispatched, and succeed once the node responds."""
    await router.fill(router.make_request(kind, shard=0), waiting=3)
    await router.send(router.make_request(kind, shard=1))
    assert router.dispatched == SEATS + 1
    router.released.set()
    await asyncio.gather(*router.calls)
    assert router.dispatched == SEATS + 4


async def test_other_levels_and_operators_do_not_wait(router: FullRouter) -> None:
    """A local read needs no majority, and an operator must be able to repair the cluster."""
    await router.fill(router.make_request("read", shard=0), waiting=3)
    local = router.make_request("read", shard=0)
    local.read_options.consistency = common_pb2.CONSISTENCY_LOCAL
    await router.send(local)
    await router.send(router.make_request("delivery", shard=0))
    await router.send(admin_pb2.GetSettingsRequest())
    assert router.dispatched == SEATS + 3


async def test_only_the_caller_with_the_queue_is_refused(
    router: FullRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The refusal has a retry delay, and is counted for its caller."""
    await router.fill(router.make_request("read", shard=0), waiting=fair_queue.QUIET_RATIO)
    totals = process_usage.find_totals("plaintext")
    refusals = totals.refusals
    monkeypatch.setattr(fair_queue, "WAIT_FRACTION", 0)
    request = router.make_request("read", shard=2)
    with pytest.raises(errors.OverloadedError, match="calls of this caller") as caught:
        await router.send(request)
    assert caught.value.retry_after_ms
    async with open_channel(router.address, Insecure(), OWN_CONNECTION) as other:
        await router.send(request, other)
    assert (router.dispatched, totals.refusals) == (SEATS + 1, refusals + 1)


@pytest.mark.parametrize("limit", ["calls", "memory"])
async def test_a_queue_leaves_calls_and_memory_to_other_callers(
    router: FullRouter, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    """The limits of the whole server refuse only the caller that has filled them."""
    await router.fill(router.make_request("read", shard=0), waiting=fair_queue.QUIET_RATIO)
    request = router.make_request("read", shard=2)
    if limit == "calls":
        monkeypatch.setattr(admission, "SPARE_CALLS_SHARE", 0.999)
    with limit_memory(*(("queued_requests", "requests") if limit == "memory" else ())):
        with pytest.raises(errors.OverloadedError):
            await router.send(request)
        async with open_channel(router.address, Insecure(), OWN_CONNECTION) as other:
            await router.send(request, other)


async def test_a_cancelled_call_leaves_the_queue(router: FullRouter) -> None:
    """It is never dispatched, so it has no effect."""
    await router.fill(router.make_request("delivery", shard=0), waiting=1)
    totals = process_usage.find_totals("plaintext")
    extra = asyncio.create_task(router.send(router.held))
    await wait_until(lambda: totals.waiting >= 2)
    extra.cancel()
    await wait_until(lambda: totals.waiting <= 1)
    router.released.set()
    await asyncio.gather(*router.calls)
    assert router.dispatched == SEATS + 1
