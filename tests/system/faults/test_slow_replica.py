"""Fault tests with a replica that is slow but alive."""

from __future__ import annotations

import asyncio
import os
import signal
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.system.faults.armed import ArmedChild
from tests.system.faults.rows import ROWS

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.node.consensus.compaction import CompactionLimits

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

ACCOUNT = "alice"
READERS, WRITERS = 8, 4
HEALTHY_S, SLOW_S = 6.0, 10.0
# A pause is too short to cause an election, but about a hundred times as long as a read.
STOPPED_S, RUNNING_S = 0.2, 0.1
SHARE_MAX = 0.15
# FLUSH_S is added to every flush, which normally takes a few milliseconds.
FLUSH_S, ALARM_TIMEOUT_S = 0.4, 20.0


class SlowDiskChild(ArmedChild):
    """A child process whose log flushes are delayed once it is armed."""

    later = f"journal.before_sync=sleep:{FLUSH_S}"
    entries_max = CompactionLimits().entries_max


@pytest.fixture
async def one_shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster with three nodes and a single shard."""
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", SlowDiskChild)
    async with LocalCluster(tmp_path / "cluster", LocalOptions(shards=1)) as running:
        await running.wait_ready()
        yield running


@asynccontextmanager
async def slow_down_process(pid: int) -> AsyncIterator[None]:
    """Suspend a process for two thirds of the time while the block runs."""

    async def stop_and_go() -> None:
        while True:
            os.kill(pid, signal.SIGSTOP)
            await asyncio.sleep(STOPPED_S)
            os.kill(pid, signal.SIGCONT)
            await asyncio.sleep(RUNNING_S)

    task = asyncio.create_task(stop_and_go())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        os.kill(pid, signal.SIGCONT)


class TimedWorkload:
    """A continuous workload that records its latencies and which node served each read."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.reset()

    def reset(self) -> None:
        self.reads_s: list[float] = []
        self.writes_s: list[float] = []
        self.by_node: Counter[int] = Counter()

    async def read(self, level: Consistency) -> None:
        while True:
            started_s = time.monotonic()
            page = await self.client.list_messages(ACCOUNT, page_size=5, consistency=level)
            self.reads_s.append(time.monotonic() - started_s)
            self.by_node[page.served.replica_id >> 32] += 1

    async def write(self) -> None:
        while True:
            started_s = time.monotonic()
            await self.client.deliver(b"Subject: hello\r\n\r\nbody", to=[ACCOUNT])
            self.writes_s.append(time.monotonic() - started_s)
            await asyncio.sleep(0.02)


async def wait_for_account(cluster: LocalCluster, client: AsyncClient) -> None:
    """Wait until every replica knows the account, because a LOCAL read does not wait for that."""
    for replica in cluster.map.shards[0].replicas:
        await client.list_messages(
            ACCOUNT, consistency=Consistency.SESSION, replica=replica.replica_id
        )


def p99_s(times_s: list[float]) -> float:
    """Return the 99th percentile of at least a hundred samples."""
    return statistics.quantiles(times_s, n=100)[98]


async def test_reads_avoid_a_slow_follower(one_shard: LocalCluster) -> None:
    """Reads that any replica can serve avoid a slow follower, and writes continue without it."""
    leader = await one_shard.leader_of(1)
    slow = next(node for node in one_shard.nodes if node != leader)
    term = (await one_shard.hints())[1].term
    async with one_shard.client() as client:
        await client.create_account(ACCOUNT)
        await wait_for_account(one_shard, client)
        workload = TimedWorkload(client)
        levels = (Consistency.LOCAL, Consistency.SESSION)
        tasks = [
            *(asyncio.create_task(workload.read(levels[n % 2])) for n in range(READERS)),
            *(asyncio.create_task(workload.write()) for _ in range(WRITERS)),
        ]
        await asyncio.sleep(HEALTHY_S)
        healthy_s, healthy = p99_s(workload.reads_s), workload.by_node
        healthy_writes_s = p99_s(workload.writes_s)
        workload.reset()
        async with slow_down_process(one_shard.pid_of(slow)):
            await asyncio.sleep(SLOW_S)
        reads, writes = len(workload.reads_s), len(workload.writes_s)
        share = workload.by_node[slow] / reads
        reads_p99_s, writes_p99_s = p99_s(workload.reads_s), p99_s(workload.writes_s)
        for task in tasks:
            assert not task.done(), task
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    remark = (
        f"reads p99 {healthy_s * 1000:.0f} -> {reads_p99_s * 1000:.0f} ms, writes p99 "
        f"{healthy_writes_s * 1000:.0f} -> {writes_p99_s * 1000:.0f} ms, the slow node "
        f"served {share:.0%} of reads"
    )
    counts = (reads + writes, reads + writes, reads + writes, 0, 0, "-", remark)
    ROWS.append(("slow follower", *map(str, counts)))
    assert (await one_shard.hints())[1].term == term, f"an election took place; {remark}"
    assert len(healthy) == 3, f"reads were not spread over all nodes: {healthy}"
    assert reads >= 1_000, "inconclusive: too few samples"
    assert writes >= 100, remark
    assert share < SHARE_MAX, remark


async def wait_for_alarm(operator: AdminClient, alarm: str) -> float:
    """Wait until the cluster status shows the alarm, and return the elapsed seconds."""
    started_s = time.monotonic()
    async with asyncio.timeout(ALARM_TIMEOUT_S):
        while True:
            status = await operator.status()
            if alarm in {each.id for each in status.alarms}:
                break
            await asyncio.sleep(0.2)
    return time.monotonic() - started_s


@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_slow_disk_raises_an_alarm_and_does_not_delay_writes(
    one_shard: LocalCluster, role: str
) -> None:
    """Writes do not wait for one slow disk, even the leader's, and the status names that node."""
    leader = await one_shard.leader_of(1)
    slow = next(node for node in one_shard.nodes if (node == leader) == (role == "leader"))
    async with (
        one_shard.client() as client,
        AdminClient(one_shard.router_address, one_shard.credentials()) as operator,
    ):
        await client.create_account(ACCOUNT)
        workload = TimedWorkload(client)
        tasks = [
            *(asyncio.create_task(workload.read(Consistency.LINEARIZABLE)) for _ in range(READERS)),
            *(asyncio.create_task(workload.write()) for _ in range(WRITERS)),
        ]
        await asyncio.sleep(HEALTHY_S)
        healthy_s, healthy_writes_s = p99_s(workload.reads_s), p99_s(workload.writes_s)
        [child] = [each for each in one_shard.children() if each.name == f"n{slow}"]
        assert isinstance(child, SlowDiskChild)
        child.arm()
        seen_s = await wait_for_alarm(operator, f"disk-slow/{slow}")
        workload.reset()
        await asyncio.sleep(SLOW_S)
        reads, writes = len(workload.reads_s), len(workload.writes_s)
        reads_p99_s, writes_p99_s = p99_s(workload.reads_s), p99_s(workload.writes_s)
        for task in tasks:
            assert not task.done(), task
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        leads = await one_shard.leader_of(1)
    remark = (
        f"reads p99 {healthy_s * 1000:.0f} -> {reads_p99_s * 1000:.0f} ms, writes p99 "
        f"{healthy_writes_s * 1000:.0f} -> {writes_p99_s * 1000:.0f} ms, alarm after "
        f"{seen_s:.1f} s, {'the slow' if leads == slow else 'another'} node leads"
    )
    counts = (reads + writes, reads + writes, reads + writes, 0, 0, "-", remark)
    ROWS.append((f"slow disk of the {role}", *map(str, counts)))
    assert reads >= 1_000, "inconclusive: too few samples"
    # If each write waited for a slow flush, a writer would complete at most one per FLUSH_S.
    assert writes > 2 * WRITERS * SLOW_S / FLUSH_S, remark
