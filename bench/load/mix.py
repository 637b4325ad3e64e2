"""Offer shares of a cluster's capacity with the realistic mix, and report latency and saturation.

The capacity is measured before and after each load, and the loads take turns in several rounds, so
a core whose speed drifts does not decide the result. The exit status is 1 if a request fails or if
mail is lost.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median

import uvloop

from bench import figures, pairing
from bench.harness import cpu_s, percentile
from bench.load import command
from bench.load.intervals import IntervalLoad, LoadInterval
from mailraft.cluster.loadtest.connection import LoadTarget, StubConnection
from mailraft.cluster.loadtest.plan import REALISTIC_MIX, LoadPlan
from mailraft.cluster.loadtest.preparation import AccountPreparation
from mailraft.cluster.loadtest.realistic.verification import RealisticVerifier
from mailraft.cluster.loadtest.realistic.workload import RealisticWorkload
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.metrics import scrape
from mailraft.common.saturation import WINDOW_S

FACTORS = (0.25, 0.5, 0.8)
ROUNDS = 3
SETTLING_S = 3.0
DEADLINE_S = 20.0
CAPACITY_USERS = 128
ACCOUNTS = 200
# The deliveries and the deletions of the mix are in balance at this size.
MESSAGES_PER_ACCOUNT = 85
WARM_UP_S = 30.0  # The first login of an account creates its mailboxes.
LOAD_HEADINGS = (
    "load",
    "requests/s",
    "share of the capacity",
    "CPU of the machine, %",
    "saturation of the busiest node, %",
    "saturation of the router, %",
)


@dataclass(frozen=True, slots=True)
class MixInterval:
    """The requests of an interval, and what an operator would have seen at its end."""

    requests: LoadInterval
    cpu_percent: float
    node_percent: float
    router_percent: float


@dataclass(frozen=True, slots=True)
class MixRound:
    """An interval, and the capacity that the cluster had at that time."""

    interval: MixInterval
    capacity_per_s: float

    @property
    def share(self) -> float:
        return self.interval.requests.successful_per_s / self.capacity_per_s


class MixSeries:
    """Alternates between the measurement of the capacity and the loads that depend on it."""

    def __init__(self, cluster: LocalCluster, load: IntervalLoad, seconds: float) -> None:
        self._cluster = cluster
        self._load = load
        self._seconds = seconds

    async def measure(self, rounds: int) -> dict[float, list[MixRound]]:
        """Return the rounds of each factor. The factor 1 has the measurements of the capacity."""
        results: dict[float, list[MixRound]] = {each: [] for each in (*FACTORS, 1.0)}
        before = await self._saturate()
        for factor in FACTORS * rounds:
            before_per_s = before.requests.successful_per_s
            interval = await self._offer(factor * before_per_s)
            after = await self._saturate()
            after_per_s = after.requests.successful_per_s
            results[factor].append(MixRound(interval, fmean((before_per_s, after_per_s))))
            results[1.0].append(MixRound(after, after_per_s))
            print(
                f"{factor:g} ×: saturation {interval.node_percent:.0f} %, between capacities of "
                f"{before_per_s:,.0f} and {after_per_s:,.0f} requests per second",
                flush=True,
            )
            before = after
        return results

    async def _saturate(self) -> MixInterval:
        running = self._load.keep_busy(
            CAPACITY_USERS, deadline_s=DEADLINE_S, settling_s=SETTLING_S, seconds=self._seconds
        )
        return await self._observe(running)

    async def _offer(self, rate: float) -> MixInterval:
        running = self._load.offer(
            rate, deadline_s=DEADLINE_S, settling_s=SETTLING_S, seconds=self._seconds
        )
        return await self._observe(running)

    async def _observe(self, running: Awaitable[LoadInterval]) -> MixInterval:
        requests, readings = await asyncio.gather(running, self._read_utilization())
        if reasons := {each.failure_reason for each in requests.samples} - {""}:
            raise command.LoadBenchmarkError(f"requests have failed: {', '.join(sorted(reasons))}")
        return MixInterval(requests, *readings)

    async def _read_utilization(self) -> tuple[float, float, float]:
        """Return the percentages of MixInterval for the interval that is about to begin."""
        await asyncio.sleep(SETTLING_S)
        start_cpu_s = cpu_s([os.getpid()])
        start_s = time.monotonic()
        await asyncio.sleep(self._seconds)
        cores = (cpu_s([os.getpid()]) - start_cpu_s) / (time.monotonic() - start_s)
        names = [f"n{node}" for node in range(1, command.CLUSTER_OPTIONS.nodes + 1)]
        *nodes, router = await asyncio.gather(*map(self._read_saturation, [*names, "router"]))
        return 100 * cores / len(os.sched_getaffinity(0)), max(nodes), router

    async def _read_saturation(self, process: str) -> float:
        metrics = await scrape(self._cluster.metrics_address(process))
        if "mailraft_saturation_ratio" not in metrics.samples:
            raise command.LoadBenchmarkError(f"{process} has not reported its saturation")
        return 100 * metrics.total("mailraft_saturation_ratio")


def format_report(results: dict[float, list[MixRound]]) -> list[str]:
    loads = [[f"{factor:g} ×", *_format_load(rounds)] for factor, rounds in results.items()]
    latencies = [
        [name, *(_format_latency(name, rounds) for rounds in results.values())]
        for name in REALISTIC_MIX
    ]
    first_rounds = results[FACTORS[0]]
    summary = (
        f"The cluster has {ACCOUNTS} accounts of about {MESSAGES_PER_ACCOUNT} messages. Its "
        f"capacity is the rate of {CAPACITY_USERS} users who never pause, which is measured before "
        f"and after each load. The loads take turns in {len(first_rounds)} rounds of "
        f"{first_rounds[0].interval.requests.seconds:g} s."
    )
    return [
        summary,
        "",
        *figures.table(LOAD_HEADINGS, loads),
        "",
        *figures.table(["p50 / p99, ms", *(row[0] for row in loads)], latencies),
    ]


def _format_load(rounds: Sequence[MixRound]) -> list[str]:
    intervals = [each.interval for each in rounds]
    return [
        _format_range([each.requests.successful_per_s for each in intervals]),
        f"{median(each.share for each in rounds):.2f}",
        _format_range([each.cpu_percent for each in intervals]),
        _format_range([each.node_percent for each in intervals]),
        _format_range([each.router_percent for each in intervals]),
    ]


def _format_range(values: Sequence[float]) -> str:
    return f"{median(values):,.0f} ({min(values):,.0f}–{max(values):,.0f})"


def _format_latency(name: str, rounds: Sequence[MixRound]) -> str:
    samples = [sample for each in rounds for sample in each.interval.requests.samples]
    latencies_ms = [each.latency_ms for each in samples if each.name == name]
    if not latencies_ms:
        return "–"
    return f"{percentile(latencies_ms, 0.5):,.0f} / {percentile(latencies_ms, 0.99):,.0f}"


async def _prepare(workload: RealisticWorkload, options: argparse.Namespace) -> IntervalLoad:
    await AccountPreparation(workload, 0).run()
    for _ in range(options.messages):
        await asyncio.gather(*map(workload.deliver_to, workload.accounts))
    load = IntervalLoad(workload)
    await load.keep_busy(
        CAPACITY_USERS, deadline_s=DEADLINE_S, settling_s=0, seconds=options.warm_up_s
    )
    return load


async def _measure(options: argparse.Namespace, data: Path) -> list[str]:
    """Return the report. Raises LoadBenchmarkError if the run has failed."""
    async with command.start_cluster(data) as cluster:
        connection = StubConnection(LoadTarget([cluster.router_address], cluster.credentials()))
        try:
            workload = RealisticWorkload(connection, LoadPlan(mix=REALISTIC_MIX, accounts=ACCOUNTS))
            load = await _prepare(workload, options)
            results = await MixSeries(cluster, load, options.seconds).measure(options.rounds)
            lines = format_report(results)
            print("\n".join(lines), flush=True)
            verifier = RealisticVerifier(workload)
            await verifier.run()
        finally:
            await connection.close()
        problems = command.list_exits(cluster)
    problems += verifier.counts.list_problems()
    problems += verifier.problems
    if problems:
        raise command.LoadBenchmarkError("; ".join(problems))
    return lines


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench mix", description=__doc__)
    parser.add_argument(
        "--rounds", type=pairing.parse_rounds, default=ROUNDS, help="intervals for each load"
    )
    parser.add_argument("--quick", action="store_true", help="only check that the benchmark works")
    parser.set_defaults(seconds=WINDOW_S, messages=MESSAGES_PER_ACCOUNT, warm_up_s=WARM_UP_S)
    options = parser.parse_args(arguments)
    if options.quick:
        vars(options).update(rounds=1, seconds=1.0, messages=5, warm_up_s=1.0)
    provenance = figures.format_provenance("make bench NAME=mix")
    try:
        with command.keep_data_on_failure() as data:
            lines = uvloop.run(_measure(options, data))
    except command.LoadBenchmarkError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    if not options.quick:
        figures.write("mix", [provenance, "", *lines])
    return 0
