"""The blocking dispatcher follows the same rules as the router, without an event loop."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from unittest.mock import AsyncMock

import grpc
import pytest
from tests.unit.router.aio.test_hedging import KIND, delay, make_read, prime_latencies
from tests.unit.router.fakes import FakeCluster, fake_cluster, make_delivery, open_dispatcher

from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.core.failures import LostError
from mailraft.router.core.methods import get_method
from mailraft.v1 import address_delivery_pb2, blob_pb2, common_pb2, error_pb2, mailbox_pb2
from mailraft.wire import credentials, errors, metadata
from mailraft.wire.credentials import Insecure
from waiting import wait_until

LOCAL = common_pb2.CONSISTENCY_LOCAL


async def run_with_dispatcher[Result](
    cluster: FakeCluster, work: Callable[[BlockingDispatcher], Result], *, zone: str = ""
) -> Result:
    """Run `work` in a thread with a new blocking dispatcher, and return its result."""
    targets = [node.address for node in cluster.nodes.values()]

    def run() -> Result:
        dispatcher = BlockingDispatcher(targets, Insecure(), zone=zone)
        with closing(dispatcher.nodes):
            return work(dispatcher)

    return await asyncio.to_thread(run)


def call(dispatcher: BlockingDispatcher, request: Any, timeout_s: float) -> Any:
    """Send a unary request through the dispatcher and return the response."""
    return dispatcher.unary(get_method(request), request, time.monotonic() + timeout_s)


def create_mailbox(account: str) -> mailbox_pb2.CreateMailboxRequest:
    """Return a mutation request with a new request id."""
    return mailbox_pb2.CreateMailboxRequest(account_id=account, request_id=uuid.uuid4().bytes)


@pytest.mark.parametrize("kind", ["mutation", "delivery", "read"])
async def test_a_silent_leader_is_abandoned_once_another_is_known(kind: str) -> None:
    """A call leaves a silent leader before its timeout, as soon as a probe finds the successor."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)
        for name in ("CreateMailbox", "DeliverMessages", "GetMessage"):
            delay(cluster.find_leader(account), name, 30)

        def send_request(dispatcher: BlockingDispatcher) -> None:
            if kind == "mutation":
                call(dispatcher, create_mailbox(account), 60.0)
            elif kind == "delivery":
                dispatcher.deliver(
                    make_delivery(account), common_pb2.WriteOptions(), time.monotonic() + 60.0
                )
            else:
                call(dispatcher, make_read(account, common_pb2.CONSISTENCY_LINEARIZABLE), 60.0)

        def work(dispatcher: BlockingDispatcher) -> None:
            assert dispatcher.nodes.balancer.table.epoch == 1  # This map predates the election.
            send_request(dispatcher)

        cluster_map = cluster.map()
        cluster.elect(0, 3)
        newer, maps = cluster.map(), iter([cluster_map])
        cluster.map = lambda **_: next(maps, newer)  # type: ignore[method-assign]
        await run_with_dispatcher(cluster, work)
        # The old leader would have responded after 30 s, so only a probe leads to the new one.
        name = {"mutation": "CreateMailbox", "delivery": "DeliverMessages", "read": "GetMessage"}
        assert [node.calls[name[kind]] for node in cluster.nodes.values()] == [1, 0, 1]
        assert cluster.count_calls("GetClusterMap") >= 3


async def test_a_leader_that_is_only_slow_is_waited_for() -> None:
    """A call waits for a slow leader that still leads, and the probes pause between rounds."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)
        delay(cluster.find_leader(account), "CreateMailbox", 0.9)
        await run_with_dispatcher(cluster, lambda entry: call(entry, create_mailbox(account), 8.0))
        assert cluster.count_calls("CreateMailbox") == 1
        assert cluster.count_calls("GetClusterMap") <= 7


async def test_reads_are_spread() -> None:
    """Reads that any replica may serve are spread over all replicas."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)

        def work(dispatcher: BlockingDispatcher) -> None:
            with ThreadPoolExecutor(8) as threads:
                list(
                    threads.map(
                        lambda _: call(dispatcher, make_read(account, LOCAL), 8.0), range(80)
                    )
                )

        await run_with_dispatcher(cluster, work)
        assert all(node.calls["GetMessage"] > 3 for node in cluster.nodes.values())


async def test_a_slow_replica_is_not_waited_for() -> None:
    """If one replica hangs, another replica serves its reads and it soon gets no more."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)
        delay(cluster.nodes[2], "GetMessage", 30)

        def work(dispatcher: BlockingDispatcher) -> None:
            hedger = prime_latencies(dispatcher.nodes.balancer.hedging, KIND)
            for _ in range(40):
                call(dispatcher, make_read(account, LOCAL), 8.0)
            assert hedger.won >= cluster.nodes[2].calls["GetMessage"]
            assert 1 <= cluster.nodes[2].calls["GetMessage"] <= 10

        await run_with_dispatcher(cluster, work)


async def test_a_hedged_read_is_retried_if_both_replicas_fail() -> None:
    """If both attempts of a hedged read fail, the read is retried at the third replica."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)
        failed = 0

        async def fail(_: Any) -> None:
            nonlocal failed
            failed += 1
            if failed <= 2:
                await wait_until(lambda: failed >= 2)  # The first attempt waits for the hedged one.
                raise errors.ReplicaLaggingError

        for node in cluster.nodes.values():
            node.hooks["GetMessage"] = fail

        def work(dispatcher: BlockingDispatcher) -> None:
            prime_latencies(dispatcher.nodes.balancer.hedging, KIND)
            call(dispatcher, make_read(account, LOCAL), 8.0)
            assert not dispatcher.nodes.balancer.hedging.won

        await run_with_dispatcher(cluster, work)
        assert failed == 3
        assert all(node.calls["GetMessage"] == 1 for node in cluster.nodes.values())


async def test_writes_are_never_hedged() -> None:
    """A write is sent once per attempt, however slow the leader is."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)
        for node in cluster.nodes.values():
            for name in ("CreateMailbox", "DeliverMessages"):
                delay(node, name, 0.3)

        def work(dispatcher: BlockingDispatcher) -> None:
            kinds = ("CreateMailbox", 0), ("DeliverMessages", 0)
            hedger = prime_latencies(dispatcher.nodes.balancer.hedging, *kinds)
            call(dispatcher, create_mailbox(account), 8.0)
            dispatcher.deliver(
                make_delivery(account), common_pb2.WriteOptions(), time.monotonic() + 8.0
            )
            assert not hedger.budget.spent

        await run_with_dispatcher(cluster, work)
        assert cluster.count_calls("CreateMailbox") == 1
        assert cluster.count_calls("DeliverMessages") == 1


async def test_a_delivery_carries_its_write_options() -> None:
    """The leader receives the acknowledgment level that the caller has requested."""
    options = common_pb2.WriteOptions(ack=common_pb2.ACK_LEVEL_REPLICAS, replicas=3)
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)
        hook = AsyncMock(return_value=None)
        cluster.find_leader(account).hooks["DeliverMessages"] = hook

        def work(dispatcher: BlockingDispatcher) -> None:
            dispatcher.deliver(make_delivery(account), options, time.monotonic() + 60.0)

        await run_with_dispatcher(cluster, work)
    assert hook.call_args.args[0].write_options == options


async def test_a_stale_route_refreshes_the_map() -> None:
    """After STALE_ROUTE, the dispatcher fetches the new map and succeeds with one more attempt."""
    async with fake_cluster() as cluster:
        account = cluster.find_account_in(0)

        async def stale(_: Any) -> None:
            raise errors.StaleRouteError(detail=error_pb2.StaleRoute(epoch=7, shard=0))

        def work(dispatcher: BlockingDispatcher) -> int:
            call(dispatcher, make_read(account, LOCAL), 8.0)
            cluster.epoch = 7
            cluster.find_leader(account).hooks["CreateMailbox"] = stale
            cluster.elect(0, 2)
            call(dispatcher, create_mailbox(account), 8.0)
            return dispatcher.nodes.balancer.table.epoch

        assert await run_with_dispatcher(cluster, work) == 7
        assert cluster.count_calls("CreateMailbox") == 2


async def test_cancellation_by_a_stopping_server_has_an_unknown_outcome() -> None:
    """A gRPC CANCELLED status without an API reason is classified as LostError."""

    class CancelledRpcError(grpc.RpcError):
        def code(self) -> grpc.StatusCode:
            return grpc.StatusCode.CANCELLED

        def details(self) -> str:
            return ""

        def trailing_metadata(self) -> tuple[()]:
            return ()

    async with fake_cluster() as cluster:

        def work(dispatcher: BlockingDispatcher) -> None:
            error = dispatcher.nodes.classify_failure("host:1", CancelledRpcError())
            assert isinstance(error, LostError)

        await run_with_dispatcher(cluster, work)


async def test_each_stream_attempt_gets_the_remaining_deadline() -> None:
    """Each attempt to open a stream gets only the time that earlier attempts have left."""
    async with fake_cluster() as cluster:
        attempts = 0

        async def respond(_: Any) -> list[Any]:
            nonlocal attempts
            attempts += 1
            await asyncio.sleep(0.3)
            return [errors.ReplicaLaggingError()] if attempts < 3 else []

        for node in cluster.nodes.values():
            node.hooks["DownloadBlob"] = respond
        request = blob_pb2.DownloadBlobRequest(
            account_id=cluster.find_account_in(0),
            read_options=common_pb2.ReadOptions(consistency=LOCAL),
        )

        def work(dispatcher: BlockingDispatcher) -> None:
            assert dispatcher.nodes.balancer.table.epoch == 1
            for node in cluster.nodes.values():
                node.deadlines_s.clear()
            assert not list(dispatcher.stream(get_method(request), request, time.monotonic() + 2.0))

        await run_with_dispatcher(cluster, work)
        seen_s = sorted(each for node in cluster.nodes.values() for each in node.deadlines_s)
        assert len(seen_s) == 3
        most_s = (1.4, 1.7, 2.0)
        assert all(seen <= most + 0.02 for seen, most in zip(seen_s, most_s, strict=True))


async def test_concurrent_refreshes_share_one_query_with_the_known_epoch() -> None:
    """Threads that refresh the map together cause one query, which names the known epoch."""
    known_epochs: list[int] = []

    async def record(request: Any) -> None:
        known_epochs.append(request.known_epoch)

    async with fake_cluster() as cluster:
        for node in cluster.nodes.values():
            node.hooks["GetClusterMap"] = record

        def work(dispatcher: BlockingDispatcher) -> int:
            balancer = dispatcher.nodes.balancer
            balancer.now = lambda: 0.0  # The minimum interval between refreshes never passes.
            cluster.epoch = 7
            with ThreadPoolExecutor(4) as threads:
                list(threads.map(dispatcher.nodes.refresh_map, [3.0] * 4))
            return balancer.table.epoch

        assert await run_with_dispatcher(cluster, work) == 7
        assert known_epochs == [0, 1]


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.parametrize("size_bytes", [100, 5_000_000])
async def test_only_a_small_request_is_declared_as_small(
    monkeypatch: pytest.MonkeyPatch, is_blocking: bool, size_bytes: int
) -> None:
    """A server would refuse a large one with that declaration, and delay a small one without it."""
    unlimited = [*credentials.SERVER_OPTIONS, ("grpc.max_receive_message_length", -1)]
    monkeypatch.setattr(credentials, "SERVER_OPTIONS", list(dict(unlimited).items()))
    request = address_delivery_pb2.DeliverToAddressesRequest(raw=bytes(size_bytes))
    async with fake_cluster(1) as cluster, open_dispatcher(cluster) as dispatcher:
        if is_blocking:
            await run_with_dispatcher(cluster, lambda each: call(each, request, 30))
        else:
            await dispatcher.unary(get_method(request), request, time.monotonic() + 30)
    assert (metadata.SMALL_REQUEST_KEY in cluster.nodes[1].metadata[-1]) == (size_bytes == 100)
