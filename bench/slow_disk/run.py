"""Measures another account's deliveries during background work, with 10 ms added to each read.

Three nodes hold one shard. They restart before each row, so that the mail is in files and in no
cache of theirs. Deliveries start at a fixed rate, so a stall counts for every delivery that it
delays. The run fails if a 90th percentile is more than twice that just before the work, or if the
work made too few delayed reads to have read the mail from the files.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import os
import sys
import tempfile
import time
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from bench import figures
from bench.compare.search_index import has_backlog
from bench.harness import READY_DEADLINE_S, Workload, local_cluster, percentile, run_units
from bench.slow_disk.read_delay import ReadCounts, ReadDelay
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster

DELAY_MS = 10
RATIO_MAX = 2.0
MESSAGES = 1_000
QUICK_MESSAGES = 200
STORED_BYTES = 40_000_000  # This exceeds a node's blob cache.
DELIVERIES_PER_S = 25
WARM_UP_S = 3.0
BASELINE_S = 20.0  # The 90th percentile of a shorter time varies too much.
# A delivery counts only if the nodes read their files before this many more have started. The
# startup of a command and its waits would otherwise lower the percentile.
ACTIVITY_WINDOW = 10
DEADLINE_S = 600.0
OWNER = "owner"
RECIPIENT = "bystander"
# Bodies this small share the blocks of a table, so they add little to the work of later rows.
SAMPLE_BYTES = 100
HEADINGS = (
    "work",
    "s",
    "delayed reads",
    "reads that stopped an event loop",
    "deliveries",
    "p90 before, ms",
    "p90 during, ms",
    "ratio",
    "longest, ms",
)


@dataclass(frozen=True, slots=True)
class DeliverySample:
    latency_ms: float
    reads_before: int


@dataclass(frozen=True, slots=True)
class SlowDiskRow:
    """The deliveries before and during one kind of work."""

    name: str
    before: list[DeliverySample]
    during: list[DeliverySample]
    reads: ReadCounts

    @property
    def active(self) -> list[DeliverySample]:
        """The deliveries during which the work was reading."""
        pairs = zip(self.during, self.during[ACTIVITY_WINDOW:], strict=False)
        return [each for each, later in pairs if later.reads_before > each.reads_before]

    @property
    def ratio(self) -> float:
        return _compute_p90_ms(self.active) / _compute_p90_ms(self.before)

    def find_problem(self, messages: int) -> str:
        if self.reads.total < 0.9 * messages or len(self.active) < DELIVERIES_PER_S:
            return f"The {self.name} did not read the mail from the slow disk."
        if self.ratio > RATIO_MAX:
            return f"The {self.name} made deliveries {self.ratio:.1f} times as slow."
        return ""

    def format_cells(self) -> list[str]:
        return [
            self.name,
            f"{len(self.during) / DELIVERIES_PER_S:.0f}",
            f"{self.reads.total:,}",
            f"{self.reads.blocking:,}",
            f"{len(self.active):,}",
            f"{_compute_p90_ms(self.before):.1f}",
            f"{_compute_p90_ms(self.active):.1f}",
            f"{self.ratio:.2f}",
            f"{max(each.latency_ms for each in self.during):,.0f}",
        ]


def _compute_p90_ms(samples: list[DeliverySample]) -> float:
    return percentile([each.latency_ms for each in samples], 0.9)


def _build_message(size_bytes: int) -> bytes:
    header = (
        b"Subject: A report\r\nContent-Type: application/octet-stream\r\n"
        b"Content-Transfer-Encoding: base64\r\n\r\n"
    )
    return header + base64.encodebytes(os.urandom(size_bytes)).replace(b"\n", b"\r\n")


async def _run_command(cluster: LocalCluster, *arguments: str) -> None:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "mailraft.cluster.cli", *arguments),
        *("--server", cluster.router_address, "--certs", str(cluster.certs_folder)),
        stdout=asyncio.subprocess.DEVNULL,
    )
    try:
        if await asyncio.wait_for(process.wait(), DEADLINE_S):
            raise RuntimeError(f"mailraft {' '.join(arguments)} failed")
    finally:
        if process.returncode is None:
            process.kill()


async def _fill(cluster: LocalCluster, messages: int) -> None:
    async with cluster.client(deadline_s=60) as mail:

        async def deliver(_task: int) -> int:
            result = await mail.deliver(_build_message(STORED_BYTES // messages), to=[OWNER])
            result.raise_for_failures()
            return 1

        await mail.create_account(OWNER)
        await mail.create_account(RECIPIENT)
        await run_units(Workload(8, deliver), messages)
    # Indexing would otherwise read the mail during the first baseline.
    addresses = [cluster.metrics_address(f"n{node}") for node in cluster.nodes]
    async with asyncio.timeout(DEADLINE_S):
        while await has_backlog(addresses):  # noqa: ASYNC110  # There is no event for it.
            await asyncio.sleep(0.5)


async def _restart_nodes(cluster: LocalCluster, delay: ReadDelay) -> None:
    delay.reset(0)
    cluster.kill_all_nodes()
    children = {each.name: each for each in cluster.children()}
    with mock.patch.dict(os.environ, delay.environment):
        for node in cluster.nodes:
            children[f"n{node}"].settings["scrub_bytes_per_s"] = "0"  # No pass starts by itself.
            cluster.start(node)
    await cluster.wait_ready(READY_DEADLINE_S)
    delay.reset(DELAY_MS)


async def _deliver_during(
    work: Awaitable[None], mail: AsyncClient, delay: ReadDelay
) -> list[DeliverySample]:
    async def deliver() -> DeliverySample:
        reads = delay.count().total
        start_s = time.perf_counter()
        result = await mail.deliver(_build_message(SAMPLE_BYTES), to=[RECIPIENT])
        result.raise_for_failures()
        return DeliverySample(1000 * (time.perf_counter() - start_s), reads)

    working = asyncio.ensure_future(work)
    deliveries = []
    while not working.done():
        deliveries.append(asyncio.create_task(deliver()))
        await asyncio.sleep(1 / DELIVERIES_PER_S)
    samples = await asyncio.gather(*deliveries)
    await working
    return samples


async def _measure(directory: Path, messages: int) -> list[SlowDiskRow]:
    delay = ReadDelay(directory)
    commands = {
        "scrub": ("check", "repair"),
        "backup": ("backup", "create", "--store", str(directory / "backups")),
        "export": ("mail", "export", OWNER, str(directory / "maildir")),
        "split": ("shard", "split", "s1", "--wait"),
    }
    rows = []
    async with local_cluster(nodes=3, shards=1) as cluster:
        await _fill(cluster, messages)
        for name, command in commands.items():
            await _restart_nodes(cluster, delay)
            async with cluster.client(deadline_s=60) as mail:
                await _deliver_during(asyncio.sleep(WARM_UP_S), mail, delay)
                before = await _deliver_during(asyncio.sleep(BASELINE_S), mail, delay)
                delay.reset(DELAY_MS)
                during = await _deliver_during(_run_command(cluster, *command), mail, delay)
            rows.append(SlowDiskRow(name, before, during, delay.count()))
            print(time.strftime("%X"), *rows[-1].format_cells(), flush=True)
        delay.reset(0)
    return rows


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench slow-disk", description=__doc__)
    parser.add_argument("--messages", type=int, default=MESSAGES)
    parser.add_argument("--quick", action="store_true", help=f"store {QUICK_MESSAGES} messages")
    options = parser.parse_args(arguments)
    messages = QUICK_MESSAGES if options.quick else options.messages
    provenance = figures.format_provenance("make bench NAME=slow-disk")
    with tempfile.TemporaryDirectory(prefix="mailraft-slow-disk-") as directory:
        rows = asyncio.run(_measure(Path(directory), messages))
    table = figures.table(HEADINGS, [row.format_cells() for row in rows])
    problems = [problem for row in rows if (problem := row.find_problem(messages))]
    print("\n".join([*table, *problems]))
    if messages == MESSAGES and not problems:
        figures.write("slow-disk", [provenance, "", *table])
    return int(bool(problems))
