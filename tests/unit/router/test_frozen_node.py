"""Every read leaves a frozen node without waiting for the timeout of a long attempt."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from typing import Any
from unittest.mock import AsyncMock

import pytest
from tests.unit.router.fakes import INSECURE, FakeCluster, FakeNode, fake_cluster, find_method

from mailraft.router.aio.dispatch import Dispatcher
from mailraft.router.aio.pool import NodeConnection
from mailraft.router.blocking.dispatch import BlockingDispatcher
from mailraft.router.blocking.nodes import BlockingClusterView
from mailraft.router.core import attempts, silence_probe
from mailraft.router.core.methods import METHODS, ApiMethod, Duration, Route
from mailraft.router.core.retries import RetryState
from mailraft.router.core.silence_probe import SilenceProbe
from mailraft.v1 import common_pb2
from mailraft.wire import errors
from waiting import wait_for_calls

# The subscriptions of Watch are limited by heartbeats, and a batch is routed item by item.
READS = [
    each
    for each in METHODS.values()
    if not each.mutation and each.route not in (Route.WATCH, Route.BATCH, Route.DELIVER)
]
DEADLINE_S = 60.0
HANG_S = 40.0  # A read that waits for its deadline fails the test.


@pytest.fixture(autouse=True)
def endless_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a long attempt the whole deadline, so that only a probe can end it."""
    monkeypatch.setattr(attempts, "LONG_ATTEMPT_TIMEOUT_S", DEADLINE_S)


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> set[tuple[str, str]]:
    """Collect the address and the method of each call that a dispatcher starts.

    A fake node shares the test's event loop. If that stalls, a caller can abandon its call before
    the node has counted it.
    """
    calls = set()

    def record(owner, name, describe):
        original = getattr(owner, name)

        def start(self, *arguments, **options):
            calls.add(describe(self, *arguments))
            return original(self, *arguments, **options)

        monkeypatch.setattr(owner, name, start)

    record(BlockingClusterView, "_get_callable", lambda _, address, method: (address, method.name))
    for name in ("unary", "stream"):
        record(NodeConnection, name, lambda node, method, *_: (node.address, method.name))
    return calls


class Caller:
    """A dispatcher of either kind, whose first attempt goes to node 1."""

    def __init__(self, dispatcher: Any, threads: ThreadPoolExecutor) -> None:
        self._dispatcher = dispatcher
        self._threads = threads
        self.balancer = dispatcher.nodes.balancer

    async def read(self, method: ApiMethod, level: int = 0, count: int = 1, **fields) -> list[Any]:
        """Return the response to a call, or the first `count` responses of a stream."""
        request: Any = method.request(**fields)
        if hasattr(request, "read_options"):
            request.read_options.consistency = level
        if hasattr(request, "account_id"):
            request.account_id = "anna"
        for each in self.balancer.table.topology.cluster_endpoints[1:]:
            self.balancer.loads.mark_suspect(each.address)
        end_s = time.monotonic() + DEADLINE_S
        async with asyncio.timeout(HANG_S):
            if isinstance(self._dispatcher, BlockingDispatcher):
                return await asyncio.get_running_loop().run_in_executor(
                    self._threads, self._read_in_thread, method, request, end_s, count
                )
            if not method.server_streaming:
                return [await self._dispatcher.unary(method, request, end_s)]
            async with aclosing(self._dispatcher.stream(method, request, end_s)) as responses:
                return [await anext(responses) for _ in range(count)]

    def _read_in_thread(self, method: ApiMethod, request: Any, end_s: float, count: int):
        if not method.server_streaming:
            return [self._dispatcher.unary(method, request, end_s)]
        with closing(self._dispatcher.stream(method, request, end_s)) as responses:
            return [next(responses) for _ in range(count)]


@asynccontextmanager
async def connect(cluster: FakeCluster, kind: str, *, direct=True) -> AsyncIterator[Caller]:
    """Yield a caller that has the cluster map. Unless it is `direct`, the nodes act as routers."""
    targets = [node.address for node in cluster.nodes.values()]
    with ThreadPoolExecutor(1) as threads:
        if kind == "blocking":
            blocking = BlockingDispatcher(targets, INSECURE, direct=direct)
            with closing(blocking.nodes):
                yield await asyncio.to_thread(Caller, blocking, threads)
            return
        dispatcher = await Dispatcher.connect(targets, INSECURE, direct=direct)
        try:
            yield Caller(dispatcher, threads)
        finally:
            await dispatcher.close()


async def hang(_request: Any) -> None:
    """Never respond."""
    await asyncio.Event().wait()


def freeze(node: FakeNode) -> None:
    """Make a node accept all calls, and respond to none."""
    node.hooks.update({each.name: hang for each in METHODS.values()})


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize(
    ("level", "direct"),
    [
        (common_pb2.CONSISTENCY_UNSPECIFIED, True),
        pytest.param(common_pb2.CONSISTENCY_LOCAL, True, marks=pytest.mark.slow),
        pytest.param(common_pb2.CONSISTENCY_LINEARIZABLE, True, marks=pytest.mark.slow),
        pytest.param(common_pb2.CONSISTENCY_UNSPECIFIED, False, marks=pytest.mark.slow),
    ],
)
async def test_every_read_leaves_a_frozen_node(kind: str, level: int, direct: bool, sent) -> None:
    """Each read of the API first goes to the frozen node, and is then served by another one."""
    async with fake_cluster(shards=1) as cluster, AsyncExitStack() as stack:
        callers = [
            await stack.enter_async_context(connect(cluster, kind, direct=direct)) for _ in READS
        ]
        frozen = cluster.nodes[1]
        freeze(frozen)
        cluster.elect(0, 2)
        for number in (2, 3):
            cluster.nodes[number].publish_map(cluster.map())
        reads = [each.read(method, level) for each, method in zip(callers, READS, strict=True)]
        outcomes = await asyncio.gather(*reads, return_exceptions=True)
    failed = {
        method.name: outcome
        for method, outcome in zip(READS, outcomes, strict=True)
        if isinstance(outcome, BaseException)
    }
    assert not failed
    # A dispatcher may answer the requests for the cluster map itself.
    tried = {name for address, name in sent if address == frozen.address}
    assert {each.name for each in READS if each.route is not Route.MAP} <= tried


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_a_send_leaves_a_frozen_node(kind: str) -> None:
    """Any node can forward it to a gateway, and the second attempt has the same request ID."""
    method = find_method("SendMessage")
    async with fake_cluster(shards=1) as cluster, connect(cluster, kind) as caller:
        frozen = cluster.nodes[1]
        freeze(frozen)
        for number in (2, 3):
            cluster.nodes[number].hooks[method.name] = AsyncMock(return_value=method.response())
        await caller.read(method, request_id=b"1" * 16)
        assert method.name in frozen.calls
        assert cluster.count_calls(method.name) == 2


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("name", ["DownloadBlob", "DownloadPart"])
async def test_a_download_ends_if_its_node_freezes_halfway(kind: str, name: str) -> None:
    """The error is one after which routers and clients resume a download."""
    method = find_method(name)
    async with fake_cluster(shards=1) as cluster, connect(cluster, kind) as caller:
        node = cluster.nodes[1]

        async def send_header(_request: Any) -> list[Any]:
            freeze(node)
            return [method.response(), asyncio.Event().wait()]

        node.hooks[name] = send_header
        with pytest.raises(errors.UnavailableError, match="does not respond, although"):
            await caller.read(method, count=2)


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
@pytest.mark.parametrize("is_outage", [False, True])
async def test_a_slow_search_is_not_repeated(monkeypatch, kind: str, is_outage: bool) -> None:
    """A read stays at a node that responds to probes, and also while no node responds to them."""
    monkeypatch.setattr(silence_probe, "SILENCE_S", 0.0)
    monkeypatch.setattr(silence_probe, "_TIMEOUT_MARGIN_S", 0.05 if is_outage else HANG_S)
    method = find_method("SearchMessages")
    async with fake_cluster(shards=1) as cluster, connect(cluster, kind) as caller:

        async def search_slowly(_request: Any) -> None:
            await wait_for_calls(SilenceProbe, "start_round", 2)

        if is_outage:
            for node in cluster.nodes.values():
                freeze(node)
        cluster.nodes[1].hooks[method.name] = search_slowly
        await caller.read(method)
        assert cluster.count_calls(method.name) == 1


async def test_an_abandoned_search_does_not_raise_the_timeouts() -> None:
    """The attempt has not used up its time, so later attempts need no more than it had."""
    async with fake_cluster(shards=1) as cluster, connect(cluster, "asyncio") as caller:
        retries = caller.balancer.retries
        retries.long_read_timeout.record_latency = lambda _: None  # This would reset the timeout.
        freeze(cluster.nodes[1])
        await caller.read(find_method("SearchMessages"))
        assert retries.reasons == {"NO_ANSWER": 1}
        assert retries.long_read_timeout.timeout_s == attempts.ATTEMPT_TIMEOUT_S


def test_a_slow_search_does_not_raise_the_timeout_of_short_reads() -> None:
    """Short reads are not probed in a batch, so they rely on their timeout."""
    retries = RetryState()
    short = attempts.Destination(0, attempts.ReplicaTarget.ANY)
    long = short._replace(duration=Duration.LONG)
    attempts.record_attempt_latency(long, retries, 30.0)
    assert attempts.compute_attempt_timeout_s(short, retries, 60.0) == attempts.ATTEMPT_TIMEOUT_S
    assert attempts.compute_attempt_timeout_s(long, retries, 60.0) > DEADLINE_S
