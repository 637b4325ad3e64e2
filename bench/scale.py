"""Measure the effect of node count, shard count, message size and concurrency.

One parameter varies at a time. All processes share this machine, so more nodes add no throughput.
The CPU time per delivery indicates what nodes on separate machines could achieve.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from statistics import median

from bench import figures
from bench.harness import (
    MIB,
    Workload,
    WorkloadResult,
    cpu_s,
    local_cluster,
    memory_mib,
    run,
    run_units,
)
from mailraft.client import AsyncClient, MailraftError
from mailraft.client.options import MessageOrder, MessageView
from mailraft.cluster.local.cluster import LocalCluster

KIB = 1024
ACCOUNTS = 256
PAGE = 50
BODIES = 16
WARM_UP_S, SECONDS = 1.0, 4.0
SETTLE_S, IDLE_S = 5.0, 5.0
DEADLINE_S = 60.0
REPLICAS_MAX = 3
FETCHED_MAX = 2_000  # Fetches choose among this many recent messages.


@dataclass(frozen=True, slots=True)
class ScaleConfig:
    """One configuration to measure. `callers` is the number of calls in flight."""

    nodes: int = 3
    shards: int = 8
    mail_bytes: int = 4 * KIB
    callers: int = 128


# Configurations that share a cluster must be adjacent.
SETTINGS = {
    "3 nodes, 8 shards, 4 KiB, 128 in flight": ScaleConfig(),
    "64 KiB messages": ScaleConfig(mail_bytes=64 * KIB),
    "1 MiB messages, 32 in flight": ScaleConfig(mail_bytes=MIB, callers=32),
    "10 MiB messages, 3 in flight": ScaleConfig(mail_bytes=10 * MIB, callers=3),
    "1 in flight": ScaleConfig(callers=1),
    "16 in flight": ScaleConfig(callers=16),
    "1 node, 1 replica": ScaleConfig(nodes=1),
    "5 nodes": ScaleConfig(nodes=5),
    "1 shard": ScaleConfig(shards=1),
    "64 shards": ScaleConfig(shards=64),
    "256 shards": ScaleConfig(shards=256),
}
HEADINGS = ("", "delivered/s", "p50 ms", "p99 ms", "CPU ms", "fetched/s", "pages of 50/s")


@dataclass(frozen=True, slots=True)
class ScaleResult:
    """The results of one configuration. `cpu_ms` is the CPU time of all nodes per delivery."""

    deliver: WorkloadResult
    cpu_ms: float
    fetch: WorkloadResult
    page: WorkloadResult

    @property
    def done(self) -> tuple[WorkloadResult, ...]:
        return self.deliver, self.fetch, self.page

    def cells(self) -> Iterator[str]:
        """Yield the table cells in the order of the column headings."""
        yield f"{self.deliver.per_s:,.0f}"
        yield f"{self.deliver.p50_ms:,.0f}"
        yield f"{self.deliver.p99_ms:,.0f}"
        yield f"{self.cpu_ms:.1f}"
        yield f"{self.fetch.per_s:,.0f}"
        yield f"{self.page.per_s:,.0f}"


@dataclass(frozen=True, slots=True)
class ClusterUsage:
    """The CPU and memory use of an idle node, and the disk usage of a cluster.

    `disk_ratio` is a replica's bytes on disk per message byte, including the uncompacted log. It is
    None if no messages were stored.
    """

    nodes: int
    shards: int
    cpu_percent: float
    memory_mib: float
    disk_ratio: float | None


IDLE_ONLY = (10, 8)  # Nodes and shards of a cluster that is too large to load on two cores.


class ScaleRunner:
    """Runs the scale measurements on one cluster."""

    def __init__(self, cluster: LocalCluster, mail: AsyncClient) -> None:
        self._mail = mail
        self._pids = [cluster.pid_of(node) for node in cluster.nodes]
        self._directories = [cluster.data_folder(node) for node in cluster.nodes]
        self._accounts = [f"account-{number}" for number in range(ACCOUNTS)]
        self._numbers = itertools.count()
        self._disk_before = self._stored_bytes = 0

    async def fill(self) -> None:
        """Create the accounts with one full page of messages each, so that all pages cost the
        same.
        """
        page = [b"Subject: first %d\r\n\r\n" % number for number in range(PAGE)]
        accounts = iter(self._accounts)

        async def one(_: int) -> int:
            for account in accounts:
                await self._mail.create_account(account)
                await self._mail.append(account, page)
            return ACCOUNTS

        await run_units(Workload(16, one), ACCOUNTS)
        self._disk_before = self._disk_bytes()

    async def idle(self) -> tuple[float, float]:
        """Return an idle node's CPU use in percent of a core, and its memory in MiB."""
        await asyncio.sleep(SETTLE_S)
        before_s = cpu_s(self._pids)
        await asyncio.sleep(IDLE_S)
        used_s = (cpu_s(self._pids) - before_s) / len(self._pids)
        return 100 * used_s / IDLE_S, median(map(memory_mib, self._pids))

    @property
    def disk_ratio(self) -> float:
        """The bytes on disk per delivered message byte and replica."""
        return (self._disk_bytes() - self._disk_before) / self._stored_bytes

    async def measure(self, setting: ScaleConfig, seconds: float) -> ScaleResult:
        """Measure deliveries, fetches and listings for one configuration."""
        rng = random.Random(1)
        # The bodies compress to about half their size, as real mail does.
        bodies = [rng.randbytes(setting.mail_bytes // 2).hex().encode() for _ in range(BODIES)]
        delivered: list[tuple[str, str]] = []

        async def deliver(_: int) -> int:
            number = next(self._numbers)
            account = self._accounts[number % ACCOUNTS]
            raw = b"Subject: %d\r\n\r\n" % number + bodies[number % BODIES]
            receipt = await self._mail.deliver(raw, to=[account])
            delivered.append((account, receipt.recipients[0].message_id))
            self._stored_bytes += len(raw) * min(len(self._pids), REPLICAS_MAX)
            return 1

        async def fetch(_: int) -> int:
            number = rng.randrange(max(0, len(delivered) - FETCHED_MAX), len(delivered))
            await self._mail.fetch_body(*delivered[number])
            return 1

        async def page(_: int) -> int:
            account = rng.choice(self._accounts)
            order, view = MessageOrder.UID_DESC, MessageView.ENVELOPE
            await self._mail.list_messages(account, page_size=PAGE, order=order, view=view)
            return 1

        measurements: list[WorkloadResult] = []
        cpu_ms: list[float] = []
        for call in (deliver, fetch, page):
            work = Workload(setting.callers, call)
            await run(work, min(WARM_UP_S, seconds), (MailraftError,))
            before_s = cpu_s(self._pids)
            measurements.append(await run(work, seconds, (MailraftError,)))
            cpu_ms.append(1000 * (cpu_s(self._pids) - before_s) / measurements[-1].units)
        return ScaleResult(measurements[0], cpu_ms[0], *measurements[1:])

    def _disk_bytes(self) -> int:
        return sum(map(_directory_bytes, self._directories))


def _directory_bytes(directory: Path) -> int:
    total = 0
    for path in directory.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue  # Compaction has deleted the file.
    return total


async def measure(settings: dict[str, ScaleConfig], idle_only: bool, seconds: float) -> list[str]:
    """Measure all configurations, and return the lines of the Markdown report."""
    results: dict[str, ScaleResult] = {}
    clusters: list[ClusterUsage] = []
    for shape, names in itertools.groupby(settings, lambda name: astuple(settings[name])[:2]):
        async with local_cluster(*shape) as cluster, cluster.client(deadline_s=DEADLINE_S) as mail:
            rig = ScaleRunner(cluster, mail)
            await rig.fill()
            idle = await rig.idle()
            for name in names:
                results[name] = await rig.measure(settings[name], seconds)
                print(f"{name}: {', '.join(results[name].cells())}", flush=True)
                if failed := sum(each.failed for each in results[name].done):
                    print(f"  {failed} calls failed, after all retries", flush=True)
            clusters.append(ClusterUsage(*shape, *idle, rig.disk_ratio))
    if idle_only:
        async with local_cluster(*IDLE_ONLY) as cluster, cluster.client() as mail:
            clusters.append(
                ClusterUsage(*IDLE_ONLY, *await ScaleRunner(cluster, mail).idle(), None)
            )
    return list(report(results, clusters))


def report(results: Mapping[str, ScaleResult], clusters: Iterable[ClusterUsage]) -> Iterator[str]:
    """Yield the lines of the Markdown report."""
    yield from figures.table(HEADINGS, ((name, *each.cells()) for name, each in results.items()))
    yield ""
    idle = (
        (f"{each.nodes}, {each.shards}", f"{each.cpu_percent:.1f}", f"{each.memory_mib:.0f}")
        for each in sorted(clusters, key=lambda each: (each.nodes, each.shards))
    )
    yield from figures.table(["idle: nodes, shards", "% of a core per node", "MiB"], idle)
    yield ""
    ratio = median(each.disk_ratio for each in clusters if each.disk_ratio is not None)
    yield f"Each message byte used {ratio:.2f} bytes of a replica's disk, including the log."


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench scale", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="measure three configurations briefly")
    if parser.parse_args(arguments).quick:
        few = dict(list(SETTINGS.items())[2:5])
        print("\n".join(asyncio.run(measure(few, False, 1.0))))
        return 0
    lines = asyncio.run(measure(SETTINGS, True, SECONDS))
    print("\n".join(lines))
    figures.write("scale", [figures.format_provenance("make bench NAME=scale"), "", *lines])
    return 0
