"""Measures the cost of each level and its availability when a node fails, without network latency.

Three nodes in separate zones, a router and the clients share this machine. Clients connect directly
to the nodes. The levels are interleaved, so that background load affects all alike.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median

from tests.system.faults.network import ProxiedCluster, both_ways

from bench import figures
from bench.harness import Workload, percentile, run
from bench.levels import MAIL, PAGE, READS, WRITES, ConsistencyChoice
from mailraft.client import AsyncClient, MailraftError
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2

OPTIONS = LocalOptions(shards=1)
SHARD = 1
ACCOUNTS = tuple(f"account-{number}" for number in range(8))
DEADLINE_S = 5.0
CALLERS = 16
WRITES_PER_S = 20  # Writes run during the reads, so that the data changes.
PROBE_INTERVAL_S, PROBE_DEADLINE_S = 0.1, 1.0
REST_S, FAULT_S = 1.0, 6.0


@dataclass(frozen=True, slots=True)
class TradeoffScale:
    """Repetition counts: `rounds` of single calls, `slices` of concurrent load, `times` per
    fault.
    """

    rounds: int = 300
    slices: int = 15  # With few slices, compaction and indexing decide the order of the levels.
    slice_s: float = 0.5
    times: int = 3


QUICK = TradeoffScale(rounds=10, slices=1, times=1)


async def _call(
    level: ConsistencyChoice, mail: AsyncClient, account: str, deadline_s: float = DEADLINE_S
) -> None:
    """Deliver a message for a write level, or list a page for a read level."""
    if level.is_write:
        await mail.deliver(MAIL, to=[account], deadline_s=deadline_s, **level.args)
    else:
        await mail.list_messages(account, page_size=PAGE, deadline_s=deadline_s, **level.args)


@dataclass(slots=True)
class Availability:
    """The calls, successes and longest outage of one consistency level under one fault."""

    attempted: int = 0
    succeeded: int = 0
    outage_s: float = 0.0


@dataclass(slots=True)
class LevelResult:
    """The latency, throughput and availability of one consistency level."""

    took_s: list[float] = field(default_factory=list)
    per_s: list[float] = field(default_factory=list)  # one rate per slice
    under: dict[str, Availability] = field(default_factory=dict)


ResultsByLevel = Mapping[ConsistencyChoice, LevelResult]


def report(results: ResultsByLevel) -> Iterator[str]:
    """Yield a table with each level's cost, and its success rate and longest outage per fault."""
    faults = list(next(iter(results.values())).under)
    heads = ["level", "p50 ms", "p99 ms", "calls/s", *faults]
    yield from figures.table(
        heads, ((level.name, *_cells(result)) for level, result in results.items())
    )


def _cells(result: LevelResult) -> Iterator[str]:
    yield f"{percentile(result.took_s, 0.5) * 1000:.1f}"
    yield f"{percentile(result.took_s, 0.99) * 1000:.1f}"
    yield f"{median(result.per_s):,.0f}"
    for each in result.under.values():
        yield f"{each.succeeded / each.attempted:.0%}, {each.outage_s:.1f} s"


@asynccontextmanager
async def open_client(cluster: LocalCluster) -> AsyncIterator[AsyncClient]:
    """Allow the ACCEPTED level, create the accounts, and yield a client."""
    await cluster.wait_ready()
    async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
        wanted = admin_pb2.Settings(allow_accepted=True)
        await operator.change_settings(wanted, ["allow_accepted"])
    async with cluster.client(deadline_s=DEADLINE_S) as mail:
        for account in ACCOUNTS:
            await mail.create_account(account)
            for _ in range(PAGE):
                await mail.deliver(MAIL, to=[account])
        yield mail


async def costs(mail: AsyncClient, results: ResultsByLevel, scale: TradeoffScale) -> None:
    """Measure the latency and throughput of every level. Reads run alongside a few writes."""
    rng = Random(1)
    # Reads come first, because the nodes are still indexing after the bursts of writes.
    for levels in (READS, WRITES):
        writing = asyncio.create_task(_write(mail)) if levels is READS else None
        for _ in range(scale.rounds):
            for level in rng.sample(levels, len(levels)):
                start_s = time.perf_counter()
                await _call(level, mail, rng.choice(ACCOUNTS))
                results[level].took_s.append(time.perf_counter() - start_s)
        for _ in range(scale.slices):
            for level in rng.sample(levels, len(levels)):
                results[level].per_s.append(await _rate(mail, level, scale.slice_s))
        if writing is not None:
            writing.cancel()
            await asyncio.wait([writing])


async def _write(mail: AsyncClient) -> None:
    while True:
        await mail.deliver(MAIL, to=[ACCOUNTS[0]])
        await asyncio.sleep(1 / WRITES_PER_S)


async def _rate(mail: AsyncClient, level: ConsistencyChoice, seconds: float) -> float:
    """Return the calls per second that concurrent callers achieve at a level."""

    async def call(caller: int) -> int:
        await _call(level, mail, ACCOUNTS[caller % len(ACCOUNTS)])
        return 1

    return (await run(Workload(CALLERS, call), seconds)).per_s


@asynccontextmanager
async def leader_killed(cluster: LocalCluster) -> AsyncIterator[None]:
    """Kill the shard's leader, and restart it when the block exits."""
    leader, _ = await _leader_and_others(cluster)
    cluster.kill(leader)
    yield
    cluster.start(leader)


@asynccontextmanager
async def follower_killed(cluster: LocalCluster) -> AsyncIterator[None]:
    """Kill a follower of the shard, and restart it when the block exits."""
    _, others = await _leader_and_others(cluster)
    cluster.kill(others[0])
    yield
    cluster.start(others[0])


@asynccontextmanager
async def leader_cut_off(cluster: LocalCluster) -> AsyncIterator[None]:
    """Partition the leader from the other nodes. Clients can still reach every node."""
    assert isinstance(cluster, ProxiedCluster)
    leader, others = await _leader_and_others(cluster)
    await cluster.network.cut(both_ways([leader], others))
    yield
    await cluster.network.heal()


async def _leader_and_others(cluster: LocalCluster) -> tuple[int, list[int]]:
    leader = await cluster.leader_of(SHARD)
    assert leader is not None
    return leader, [node for node in cluster.nodes if node != leader]


Fault = Callable[[LocalCluster], AbstractAsyncContextManager[None]]


async def availability(
    cluster: LocalCluster, name: str, fault: Fault, results: ResultsByLevel, times: int
) -> None:
    """Inject a fault while a separate client calls each level at a fixed rate."""
    async with AsyncExitStack() as stack:
        clients = {}
        for level, result in results.items():
            client = cluster.client(deadline_s=PROBE_DEADLINE_S)
            clients[level] = await stack.enter_async_context(client)
            await _call(level, client, ACCOUNTS[0])
            result.under[name] = Availability()
        for _ in range(times):
            probers = {level: _Prober(level, client) for level, client in clients.items()}
            tasks = [asyncio.create_task(each.run()) for each in probers.values()]
            await asyncio.sleep(REST_S)
            async with fault(cluster):
                start_s = time.perf_counter()  # Calls still succeed while the leader is looked up.
                await asyncio.sleep(FAULT_S)
                end_s = time.perf_counter()
                for each in probers.values():
                    each.stop = True
                await asyncio.gather(*tasks)
            for level, each in probers.items():
                each.count(results[level].under[name], start_s, end_s)
            await cluster.wait_ready()
            await asyncio.sleep(REST_S)


class _Prober:
    """Calls one consistency level at a fixed rate and records the outcomes."""

    def __init__(self, level: ConsistencyChoice, mail: AsyncClient) -> None:
        self._level, self._mail = level, mail
        self.stop = False
        self._calls: list[tuple[float, float | None]] = []  # start and success times

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            next_call_s = time.perf_counter()
            while not self.stop:
                group.create_task(self._probe())
                next_call_s += PROBE_INTERVAL_S
                await asyncio.sleep(max(0.0, next_call_s - time.perf_counter()))

    async def _probe(self) -> None:
        start_s, answered_s = time.perf_counter(), None
        try:
            await _call(self._level, self._mail, ACCOUNTS[0], PROBE_DEADLINE_S)
            answered_s = time.perf_counter()
        except MailraftError:
            pass  # The call was rejected, timed out or missed its level.
        self._calls.append((start_s, answered_s))

    def count(self, into: Availability, start_s: float, end_s: float) -> None:
        """Add the calls that started during the fault to `into`."""
        inside = [each for each in self._calls if start_s <= each[0] < end_s]
        answers = sorted(succeeded for _, succeeded in self._calls if succeeded is not None)
        marks = [start_s, *(each for each in answers if start_s < each < end_s), end_s]
        into.attempted += len(inside)
        into.succeeded += sum(succeeded is not None for _, succeeded in inside)
        outage_s = max(after - before for before, after in pairwise(marks))
        into.outage_s = max(into.outage_s, outage_s)


async def measure(directory: Path, scale: TradeoffScale) -> ResultsByLevel:
    """Measure the costs on a healthy cluster, then the availability under each fault."""
    results = {level: LevelResult() for level in (*WRITES, *READS)}
    async with LocalCluster(directory / "whole", OPTIONS) as healthy:
        async with open_client(healthy) as mail:
            await costs(mail, results, scale)
        print("\n".join(report(results)), flush=True)
        await availability(healthy, "leader killed", leader_killed, results, scale.times)
        await availability(healthy, "follower killed", follower_killed, results, scale.times)
    # Partitions use a separate cluster, because its proxies cost CPU time in this process.
    async with ProxiedCluster(directory / "proxied", OPTIONS) as proxied, open_client(proxied):
        await availability(proxied, "leader partitioned", leader_cut_off, results, scale.times)
    return results
