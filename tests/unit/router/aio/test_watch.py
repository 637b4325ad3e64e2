"""Watches share streams to the nodes and do not block other calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator
from contextlib import aclosing, closing
from unittest import mock

import pytest
from tests.unit.router.fakes import FakeCluster, fake_cluster, make_delivery, open_dispatcher

from mailraft.client import Client, WatchList
from mailraft.router.aio.watch import Watches
from mailraft.router.core.subscriptions import Subscriptions
from mailraft.v1 import change_pb2, cluster_pb2, error_pb2
from mailraft.wire import credentials

Events = AsyncGenerator[change_pb2.WatchResponse]


def subscribe(account_id: str) -> change_pb2.WatchRequest:
    """Return a request that subscribes to an account from its current state."""
    return change_pb2.WatchRequest(account_id=account_id, subscribe=change_pb2.WatchSubscribe())


def start_watch(watches: Watches, *accounts: str) -> Events:
    """Start one caller's watch of the given accounts, and return its events."""

    async def generate_requests() -> AsyncIterator[change_pb2.WatchRequest]:
        for account_id in accounts:
            yield subscribe(account_id)
        await asyncio.get_running_loop().create_future()

    return watches.watch(generate_requests())


@pytest.fixture
def one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit servers to one concurrent stream per connection."""
    options = [*credentials.SERVER_OPTIONS, ("grpc.max_concurrent_streams", 1)]
    monkeypatch.setattr(credentials, "SERVER_OPTIONS", list(dict(options).items()))


@pytest.mark.usefixtures("one_at_a_time")
async def test_watches_share_a_stream_and_do_not_block_calls() -> None:
    """Many watches use one stream per node, on a different connection from unary calls."""
    async with (
        asyncio.timeout(20),
        fake_cluster(1, 1) as cluster,
        open_dispatcher(cluster) as dispatcher,
    ):
        watches = Watches(dispatcher)
        accounts = [cluster.find_account_in(0, number) for number in range(20)]
        events = [start_watch(watches, account) for account in accounts]
        first = await asyncio.gather(*(anext(each) for each in events))
        assert [each.account_id for each in first] == accounts
        assert cluster.count_calls("Watch") == 1
        result = await dispatcher.deliver(make_delivery(accounts[0]))
        assert result.recipients[0].message_id
        await asyncio.gather(*(each.aclose() for each in events))


@pytest.mark.usefixtures("one_at_a_time")
async def test_blocking_watches_share_a_stream_and_do_not_block_calls() -> None:
    """The watches of the blocking client also use one stream on a separate connection."""

    def scenario(cluster: FakeCluster) -> None:
        accounts = [cluster.find_account_in(0, number) for number in range(5)]
        with Client(cluster.nodes[1].address, insecure=True) as mail:
            events: list[Generator[change_pb2.WatchResponse]]
            events = [mail.watch([account]) for account in accounts]
            assert [next(each).account_id for each in events] == accounts
            assert mail.deliver(b"Subject: x\r\n\r\n", to=accounts[:1]).recipients
            for each in events:
                with closing(each):
                    pass

    async with asyncio.timeout(20), fake_cluster(1, 1) as cluster:
        await asyncio.to_thread(scenario, cluster)
        assert cluster.count_calls("Watch") == 1


async def test_a_blocking_watch_finds_the_nodes_that_replaced_all_known_ones() -> None:
    """A client that only watches must ask its target for a newer map by itself."""
    async with asyncio.timeout(20), fake_cluster(1, 1) as old, fake_cluster(2, 1) as new:
        target = new.nodes[1]
        old_map = cluster_pb2.GetClusterMapResponse(map=old.map())
        target.hooks["GetClusterMap"] = mock.AsyncMock(return_value=old_map)
        new.epoch = 2
        new.elect(0, 2)
        with Client(target.address, insecure=True, direct=True) as mail:
            accounts = WatchList()
            accounts.add("alice")
            events = mail.watch(accounts)
            await asyncio.to_thread(next, events)
            assert old.count_calls("Watch") == 1

            del target.hooks["GetClusterMap"]
            await old.nodes[1].stop()
            accounts.add("bob")  # The fake sends an event only for a new subscription.
            event = await asyncio.to_thread(next, events)
            assert (event.account_id, event.change.state) == ("bob", "node-2")
            events.close()


async def test_two_watches_of_one_account_use_two_streams() -> None:
    """Two watches of the same account have separate subscriptions, each with its own start
    event.
    """
    async with (
        asyncio.timeout(20),
        fake_cluster(1, 1) as cluster,
        open_dispatcher(cluster) as dispatcher,
    ):
        watches = Watches(dispatcher)
        account = cluster.find_account_in(0)
        async with (
            aclosing(start_watch(watches, account)) as one,
            aclosing(start_watch(watches, account)) as two,
        ):
            assert (await anext(one)).change.subscribed
            assert (await anext(two)).change.subscribed
        assert cluster.count_calls("Watch") == 2


async def test_oversized_account_ids_are_not_buffered() -> None:
    """An oversized account id is rejected locally, and the next request waits until that is read.

    Otherwise a caller that reads no events could make the router buffer gigabytes.
    """
    requests_read = 0

    async def requests(account: str) -> AsyncIterator[change_pb2.WatchRequest]:
        nonlocal requests_read
        for number in range(20):
            requests_read += 1
            yield subscribe(f"{number}" * 100_000)
        yield subscribe(account)
        await asyncio.get_running_loop().create_future()

    async with (
        asyncio.timeout(20),
        fake_cluster(1, 1) as cluster,
        open_dispatcher(cluster) as dispatcher,
    ):
        account = cluster.find_account_in(0)
        async with aclosing(Watches(dispatcher).watch(requests(account))) as events:
            for number in range(20):
                rejection = await anext(events)
                assert rejection.account_id == f"{number}" * 100_000
                assert rejection.end.reason == error_pb2.ERROR_REASON_BAD_FIELD
                await asyncio.sleep(0)
                assert requests_read <= number + 2
            assert cluster.count_calls("Watch") == 0
            assert (await anext(events)).account_id == account


async def test_a_silent_node_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a connected node sends no heartbeat, its subscriptions end and new ones go to another
    node.
    """
    monkeypatch.setattr("mailraft.wire.heartbeats.get_silence_limit_s", lambda _: 0.3)
    async with (
        asyncio.timeout(20),
        fake_cluster(3, 1) as cluster,
        open_dispatcher(cluster) as dispatcher,
    ):
        watches = Watches(dispatcher)
        account = cluster.find_account_in(0)
        async with aclosing(start_watch(watches, account)) as events:
            first = await anext(events)
            ended = await anext(events)
            assert "silent" in ended.end.message
        async with aclosing(start_watch(watches, account)) as events:
            assert (await anext(events)).change.state != first.change.state


def test_an_event_goes_only_to_the_current_subscriber() -> None:
    """After an unsubscribe, an account's events are dropped until the server confirms the end."""

    def event(**fields: object) -> change_pb2.WatchResponse:
        return change_pb2.WatchResponse(account_id="a", **fields)  # type: ignore[arg-type]

    change = event(change=change_pb2.WatchChange())
    subscriptions: Subscriptions[str] = Subscriptions()
    assert subscriptions.can_subscribe("a")
    subscriptions.add("a", "first")
    assert not subscriptions.can_subscribe("a")
    assert subscriptions.route_event(change) == "first"
    assert subscriptions.leave("a").HasField("unsubscribe")
    assert subscriptions.route_event(change) is None
    assert subscriptions.route_event(event(end=change_pb2.WatchEnd(code=14))) is None
    assert not subscriptions.can_subscribe("a")
    assert subscriptions.route_event(event(end=change_pb2.WatchEnd())) is None
    assert subscriptions.can_subscribe("a")
    subscriptions.add("a", "second")
    assert subscriptions.route_event(event(end=change_pb2.WatchEnd(code=14))) == "second"
    assert subscriptions.can_subscribe("a")
