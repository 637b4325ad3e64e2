"""Tests of load shedding in a router, whose clock and dispatcher the tests control."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from typing import Any

import grpc
import pytest
from tests.unit.router.fakes import FakeCluster, find_method, make_delivery
from tests.unit.router.server.test_service import call, run_router

from grpc_servers import each_grpc_server  # noqa: F401 - a fixture
from mailraft.router.server import shedding
from mailraft.v1 import admin_pb2, batch_pb2, common_pb2, delivery_pb2, message_service_pb2
from mailraft.wire import errors, metadata
from mailraft.wire.server import factory, interceptor, polled
from mailraft.wire.server.incoming import receive_request
from mailraft.wire.server.overload import BACKLOG_MIN, MISSES_MIN, MISSES_WINDOW_S

DEADLINE_S = 20.0
LONG_DEADLINE_S = 60.0
DELAY_S = 5.0  # This is too long for the first deadline, but not for the second.


class SlowRouter:
    """A router whose calls wait until the test releases them."""

    def __init__(self, cluster: FakeCluster, channel: grpc.aio.Channel) -> None:
        self.cluster = cluster
        self.channel = channel
        self.now_s = 0.0
        self.dispatched = 0
        self.request = self.make_request("read", shard=0)
        self._is_holding = False
        self._held: asyncio.Queue[asyncio.Event] = asyncio.Queue()
        self._calls: list[tuple[asyncio.Event, asyncio.Task[Any]]] = []

    def monotonic(self) -> float:
        """Replace the clock of the module `time`."""
        return self.now_s

    async def dispatch(self, method: Any, _request: Any, _deadline_s: float) -> Any:
        """Replace the dispatcher."""
        self.dispatched += 1
        if self._is_holding:
            released = asyncio.Event()
            self._held.put_nowait(released)
            await released.wait()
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

    async def send(self, deadline_s: float = DEADLINE_S, **options: Any) -> None:
        """Send the current request, and raise its API error if it fails."""
        try:
            await call(self.channel, self.request, timeout=deadline_s, **options)
        except grpc.aio.AioRpcError as error:
            raise errors.from_rpc_error(error) from None

    async def hold(self, count: int, delay_s: float) -> None:
        """Start calls that wait in the dispatcher, and advance the clock."""
        self._is_holding = True
        for _ in range(count):
            task = asyncio.create_task(self.send())
            self._calls.append((await self._held.get(), task))
        self._is_holding = False
        self.now_s += delay_s

    async def release(self) -> None:
        """Let all held calls succeed."""
        while self._calls:
            released, task = self._calls.pop()
            released.set()
            await task

    async def miss_deadlines(self, count: int = MISSES_MIN) -> None:
        """Make calls that use all of their time."""
        await self.hold(count, DEADLINE_S)
        await self.release()


@pytest.fixture
async def router(
    each_grpc_server: None,  # noqa: ARG001, F811 - it must precede the start of the router
    monkeypatch: pytest.MonkeyPatch,
) -> AsyncIterator[SlowRouter]:
    """Yield a router in front of three shards, of which 0 and 2 have the same leader."""
    async with run_router(nodes=2, shards=3) as (cluster, server, channel):
        slow = SlowRouter(cluster, channel)
        monkeypatch.setattr(server.dispatcher, "unary", slow.dispatch)
        monkeypatch.setattr(interceptor, "time", slow)
        monkeypatch.setattr(shedding, "time", slow)
        monkeypatch.setattr(polled._Poller, "measure_delay_s", lambda _: 0.0)
        yield slow
        await slow.release()


@pytest.mark.parametrize("kind", ["read", "batch", "delivery"])
async def test_only_calls_for_the_slow_node_are_shed(router: SlowRouter, kind: str) -> None:
    """A shed call is not dispatched, and calls are admitted again once the queue is gone."""
    router.request = router.make_request(kind, shard=0)
    await router.miss_deadlines()
    await router.hold(BACKLOG_MIN, DELAY_S)
    await call(router.channel, router.make_request(kind, shard=1), timeout=DEADLINE_S)
    dispatched = router.dispatched
    with pytest.raises(errors.OverloadedError, match="the node of this account") as caught:
        await router.send()
    assert (caught.value.retry_after_ms or 0) >= 1000 * DELAY_S
    assert router.dispatched == dispatched
    await router.release()
    await router.send()


@pytest.mark.parametrize(
    ("misses", "age_s", "waiting"),
    [
        (MISSES_MIN - 1, 0, BACKLOG_MIN),
        (MISSES_MIN, MISSES_WINDOW_S, BACKLOG_MIN),
        (MISSES_MIN, 0, BACKLOG_MIN - 1),
    ],
)
async def test_shedding_needs_recent_misses_and_a_backlog(
    router: SlowRouter, misses: int, age_s: float, waiting: int
) -> None:
    """A burst that meets its deadlines is served, and so is a call behind a few slow ones."""
    await router.miss_deadlines(misses)
    router.now_s += age_s
    await router.hold(waiting, DELAY_S)
    await router.send()
    assert router.dispatched == misses + waiting + 1


@pytest.mark.parametrize(
    ("shard", "consistency"),
    [(2, common_pb2.CONSISTENCY_UNSPECIFIED), (0, common_pb2.CONSISTENCY_LOCAL)],
)
async def test_a_stalled_shard_blocks_no_other_shard_or_level(
    router: SlowRouter, shard: int, consistency: int
) -> None:
    """The leader's other shards may have a majority, and a local read needs none."""
    await router.miss_deadlines()
    await router.hold(BACKLOG_MIN, DELAY_S)
    with pytest.raises(errors.OverloadedError):
        await router.send()
    router.request = router.make_request("read", shard)
    router.request.read_options.consistency = consistency
    await router.send()


async def test_the_shards_of_a_leader_share_its_backlog(router: SlowRouter) -> None:
    """An overloaded node with many shards has only a few waiting calls for each of them."""
    await router.miss_deadlines()
    await router.hold(BACKLOG_MIN - 1, 0)
    router.request = router.make_request("read", shard=2)
    await router.hold(1, DELAY_S)
    with pytest.raises(errors.OverloadedError):
        await router.send()


async def test_requests_that_could_not_be_read_leave_no_backlog(
    router: SlowRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An idle server would otherwise reject every call of that method."""
    await router.miss_deadlines()
    with monkeypatch.context() as patch:
        patch.setattr(interceptor, "REQUEST_MAX_BYTES", 1)
        for _ in range(BACKLOG_MIN):
            with pytest.raises(errors.MailraftError, match="bytes"):
                await router.send()
    router.now_s += DELAY_S
    await router.send()


async def test_calls_that_can_wait_are_admitted(router: SlowRouter) -> None:
    """Routed calls and those with a long deadline pass, and overtaken calls are no queue."""
    await router.miss_deadlines()
    await router.hold(BACKLOG_MIN, DELAY_S)
    await router.send(metadata=[(metadata.EPOCH_KEY, "1")])
    with pytest.raises(errors.OverloadedError):
        await router.send()
    await router.send(LONG_DEADLINE_S)
    await router.send()


async def test_calls_behind_unread_requests_are_shed(
    router: SlowRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server that falls behind with reading rejects a call before it reads the request."""
    reads = asyncio.Semaphore(0)

    async def count_read(*arguments: Any) -> bytes:
        reads.release()
        return await receive_request(*arguments)

    await router.miss_deadlines()
    monkeypatch.setattr(interceptor, "receive_request", count_read)
    start: Any = router.channel.stream_unary(find_method("GetMessage").path)
    unread = [start() for _ in range(BACKLOG_MIN)]
    for _ in unread:
        await reads.acquire()
    router.now_s += DELAY_S
    with pytest.raises(errors.OverloadedError, match="the server is overloaded"):
        await router.send()
    assert reads.locked()
    await router.send(LONG_DEADLINE_S)
    await router.send()
    for each in unread:
        each.cancel()


async def test_the_delay_of_the_completion_queue_spares_operators(
    router: SlowRouter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the polled server knows that delay, and it still serves administrative calls."""
    settings = admin_pb2.GetSettingsRequest()
    await call(router.channel, settings)
    monkeypatch.setattr(polled._Poller, "measure_delay_s", lambda _: DELAY_S)
    await router.miss_deadlines()
    with pytest.raises(errors.OverloadedError) if factory.is_polling_enabled else nullcontext():
        await router.send()
    await call(router.channel, settings)
