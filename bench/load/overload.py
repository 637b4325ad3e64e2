"""Offer from a quarter to twice a cluster's capacity in an open loop, and count the successes.

The capacity is measured before and after each load, and the loads take turns in several rounds, so
a core whose speed drifts does not decide the result. The nodes and the gateway run on one core, and
the router and the load generator on another. The exit status is 1 if the generator does not reach
a rate, if the rate of successful calls collapses, or if mail is lost.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean, median

import uvloop

from bench import figures
from bench.harness import READY_DEADLINE_S, pin_process
from bench.load import command
from bench.load.intervals import IntervalLoad, LoadInterval
from mailraft.cluster.loadtest.connection import LoadTarget, StubConnection
from mailraft.cluster.loadtest.plan import LoadPlan, parse_mix
from mailraft.cluster.loadtest.preparation import AccountPreparation
from mailraft.cluster.loadtest.statistics import RunStatistics, SampleBatch
from mailraft.cluster.loadtest.verification import MailVerifier
from mailraft.cluster.loadtest.workload import MailWorkload
from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster

# With the default weights, password hashes and sent mail would use much of the CPU time.
MIX = "login=0.1,send=0.5"
FACTORS = (0.25, 0.5, 1.0, 1.5, 2.0)
ROUNDS = 5
INTERVAL_S = 4.0
DEADLINE_S = 2.0
CAPACITY_USERS = 128
CAPACITY_DEADLINE_S = 20.0
CAPACITY_SETTLING_S = 1.0
ACCOUNTS = 100
# A list becomes more expensive until its page is full, which would lower the capacity in a run.
MESSAGES_PER_ACCOUNT = 50
OFFERED_FRACTION_MIN = 0.97
# The rate has collapsed below this fraction of the capacity, or of the offered rate if it is lower.
SUCCESSFUL_FRACTION_MIN = 0.6
HEADINGS = (
    "load",
    "offered/s",
    "successful/s",
    "share of the capacity",
    "OVERLOADED/s",
    "other errors/s",
    "p50, ms",
    "p95, ms",
    "p99, ms",
)


@dataclass(frozen=True, slots=True)
class OverloadRound:
    """An interval with a planned rate, and the mean of the capacities before and after it."""

    planned_per_s: float
    capacity_per_s: float
    interval: LoadInterval

    @property
    def share(self) -> float:
        """The successful calls, as a share of the capacity."""
        return self.interval.successful_per_s / self.capacity_per_s


@dataclass(frozen=True, slots=True)
class OverloadStep:
    """The rounds that were to offer `factor` times the capacity."""

    factor: float
    rounds: list[OverloadRound] = field(default_factory=list)

    @property
    def offered_per_s(self) -> float:
        return fmean(each.interval.sent / each.interval.seconds for each in self.rounds)

    @property
    def share(self) -> float:
        return median(each.share for each in self.rounds)

    def list_problems(self) -> list[str]:
        problems = []
        planned_per_s = fmean(each.planned_per_s for each in self.rounds)
        if self.offered_per_s < OFFERED_FRACTION_MIN * planned_per_s:
            problems.append(
                f"the generator has offered only {self.offered_per_s:,.0f} of "
                f"{planned_per_s:,.0f} calls per second"
            )
        if self.share < SUCCESSFUL_FRACTION_MIN * min(self.factor, 1):
            problems.append(f"successful calls have collapsed to {self.share:.2f} of the capacity")
        return [f"at {self.factor:g} times the capacity: {each}" for each in problems]

    def format_row(self) -> list[str]:
        statistics = RunStatistics()
        for each in self.rounds:
            statistics.add(SampleBatch(each.interval.samples))
        seconds = sum(each.interval.seconds for each in self.rounds)
        total = statistics.total
        rejected = statistics.failures["OVERLOADED"]
        shares = [each.share for each in self.rounds]
        percentiles = total.compute_percentiles()
        return [
            f"{self.factor:g} ×",
            f"{self.offered_per_s:,.0f}",
            f"{(total.count - total.failed) / seconds:,.0f}",
            f"{self.share:.2f} ({min(shares):.2f}–{max(shares):.2f})",
            f"{rejected / seconds:,.0f}",
            f"{(total.failed - rejected) / seconds:,.0f}",
            *(f"{percentiles[key]:,.0f}" for key in ("p50_ms", "p95_ms", "p99_ms")),
        ]


def format_report(steps: Sequence[OverloadStep], deadline_s: float) -> list[str]:
    rounds = [each for step in steps for each in step.rounds]
    capacity_per_s = median(each.capacity_per_s for each in rounds)
    summary = (
        f"With {CAPACITY_USERS} users, the capacity is {capacity_per_s:,.0f} calls per second. "
        f"It is measured again before and after each load, on one cluster without a scrub. The "
        f"loads take turns in {len(steps[0].rounds)} rounds of {rounds[0].interval.seconds:g} s, "
        f"whose median and range give the share. Each call has a deadline of {deadline_s:g} s."
    )
    return [summary, "", *figures.table(HEADINGS, [each.format_row() for each in steps])]


class OverloadSeries:
    """Alternates between the measurement of the capacity and the loads that depend on it."""

    def __init__(self, load: IntervalLoad, seconds: float, deadline_s: float) -> None:
        self._load = load
        self._seconds = seconds
        self._deadline_s = deadline_s

    async def measure(self, factors: Sequence[float], rounds: int) -> list[OverloadStep]:
        """Raises LoadBenchmarkError if a call fails while the capacity is measured."""
        steps = [OverloadStep(each) for each in factors]
        before_per_s = await self._measure_capacity()
        for step in steps * rounds:
            planned_per_s = step.factor * before_per_s
            # The queues are as long as they will get once the first calls have used their time.
            interval = await self._load.offer(
                planned_per_s,
                deadline_s=self._deadline_s,
                settling_s=self._deadline_s,
                seconds=self._seconds,
            )
            after_per_s = await self._measure_capacity()
            capacity_per_s = fmean((before_per_s, after_per_s))
            step.rounds.append(OverloadRound(planned_per_s, capacity_per_s, interval))
            print(
                f"{step.factor:g} ×: {interval.successful_per_s:,.0f} successful calls per second, "
                f"between capacities of {before_per_s:,.0f} and {after_per_s:,.0f}",
                flush=True,
            )
            before_per_s = after_per_s
        return steps

    async def _measure_capacity(self) -> float:
        await self._load.wait_for_recovery()
        interval = await self._load.keep_busy(
            CAPACITY_USERS,
            deadline_s=CAPACITY_DEADLINE_S,
            settling_s=CAPACITY_SETTLING_S,
            seconds=self._seconds,
        )
        failures = Counter(each.failure_reason for each in interval.samples if each.failure_reason)
        if failures or not interval.samples:
            raise command.LoadBenchmarkError(
                f"cannot measure the capacity: {len(interval.samples):,} calls have ended, with "
                f"these errors: {command.format_counts(failures)}"
            )
        return interval.successful_per_s


class UnscrubbedCluster(LocalCluster):
    """A cluster without the scrub, whose first pass would slow down only some of the intervals."""

    def _make_node(self, node: int) -> ChildProcess:
        child = super()._make_node(node)
        child.settings["scrub_bytes_per_s"] = "0"
        return child


def pin_cluster(cluster: LocalCluster, cores: Sequence[int], *, is_one_core: bool) -> None:
    """Confine the cluster to the first core, and this process to the last."""
    for child in cluster.children():
        pin_process(child.pid, cores[0])
    if not is_one_core:
        pin_process(cluster.routers[0].pid, cores[-1])
    pin_process(os.getpid(), cores[-1])


@asynccontextmanager
async def open_workload(cluster: LocalCluster) -> AsyncIterator[MailWorkload]:
    """Yield a workload without retries, whose accounts have a full page of mail."""
    target = LoadTarget([cluster.router_address], cluster.credentials())
    plan = LoadPlan(mix=parse_mix(MIX), accounts=ACCOUNTS, retry_time_s=0)
    connection = StubConnection(target)
    try:
        workload = MailWorkload(connection, plan)
        await AccountPreparation(workload, 0).run()
        for _ in range(MESSAGES_PER_ACCOUNT):
            await asyncio.gather(*map(workload.deliver_to, workload.accounts))
        yield workload
    finally:
        await connection.close()


async def _measure(options: argparse.Namespace, data: Path) -> list[str]:
    """Return the report. Raises LoadBenchmarkError after printing it."""
    cores = sorted(os.sched_getaffinity(0))
    factors = FACTORS[-1:] if options.quick else FACTORS
    async with UnscrubbedCluster(data, command.CLUSTER_OPTIONS) as cluster:
        await cluster.wait_ready(READY_DEADLINE_S)
        async with open_workload(cluster) as workload:
            pin_cluster(cluster, cores, is_one_core=options.one_core)
            series = OverloadSeries(IntervalLoad(workload), options.seconds, options.deadline)
            steps = await series.measure(factors, options.rounds)
            lines = format_report(steps, options.deadline)
            print("\n".join(lines), flush=True)
            verifier = MailVerifier(workload.connection, workload.accounts)
            await verifier.run()
        problems = command.list_exits(cluster)
    problems += verifier.counts.list_problems()
    problems += verifier.problems
    problems += [problem for each in steps for problem in each.list_problems()]
    if problems:
        raise command.LoadBenchmarkError("; ".join(problems))
    return lines


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench overload", description=__doc__)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="intervals for each load")
    parser.add_argument("--seconds", type=float, default=INTERVAL_S, help="length of an interval")
    parser.add_argument("--deadline", type=float, default=DEADLINE_S, help="seconds for each call")
    parser.add_argument("--quick", action="store_true", help="offer only twice the capacity")
    parser.add_argument(
        "--one-core", action="store_true", help="saturate the router too, on the core of the nodes"
    )
    options = parser.parse_args(arguments)
    if min(options.rounds, options.seconds, options.deadline) <= 0:
        parser.error("--rounds, --seconds and --deadline must be positive")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("the cluster and the load generator need one core each")
    provenance = figures.format_provenance("make bench NAME=overload")
    try:
        with command.keep_data_on_failure() as data:
            lines = uvloop.run(_measure(options, data))
    except command.LoadBenchmarkError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    if not (options.quick or options.one_core):
        figures.write("overload", [provenance, "", *lines])
    return 0
