"""Times the calls of a quiet user beside each busy one, relative to a machine that is merely busy.

The only node runs on one core, and the router, the gateway and both users on another, except for
the busy users in SEPARATE_CALLERS. In the control, a program that makes no calls keeps both cores
busy. Each round starts a new cluster. The exit status is 1 if a median exceeds RATIO_MAX times that
of the control, or if a quiet call fails.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path
from statistics import median

import uvloop

from bench import figures, harness, pairing
from bench.logins import create_login
from bench.neighbours import callers
from bench.neighbours.callers import ClusterAccess
from bench.neighbours.workloads import BUSY, CROWD, WORKLOADS, Call, run_workload
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.certs import authority
from mailraft.wire.server.access import Role

RATIO_MAX = 4.0
QUIET = "quiet"
RECIPIENT = "recipient"
INBOX_SIZES = {QUIET: 50, RECIPIENT: 1, BUSY: 1_000, **dict.fromkeys(CROWD, 50)}
PAUSE_S = 0.03  # On average, the quiet user waits for this long between two calls.
WARM_UP_S = 0.5
# Together with the router, such a caller fills a core, and the quiet user would only wait for that.
SEPARATE_CALLERS = frozenset({"grpc-expiring"})
_PROCESSES = multiprocessing.get_context("spawn")  # gRPC does not survive a fork.


@asynccontextmanager
async def _run_cluster(cores: Sequence[int]) -> AsyncIterator[ClusterAccess]:
    options = LocalOptions(1, 4, imap_port=0, jmap_port=0)
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        harness.pin_process(os.getpid(), *cores)
        async with LocalCluster(Path(directory) / "cluster", options) as cluster:
            await cluster.wait_ready(harness.READY_DEADLINE_S)
            assert cluster.certs_folder is not None
            for service in (QUIET, BUSY):
                authority.issue(cluster.certs_folder, service, Role.SERVICE)
            message_ids = await _fill_inboxes(cluster)
            for pid in (os.getpid(), *(each.pid for each in cluster.children())):
                harness.pin_process(pid, cores[0] if pid == cluster.pid_of(1) else cores[-1])
            yield ClusterAccess(
                cluster.certs_folder,
                cluster.router_address,
                cluster.imap_address,
                cluster.lmtp_address,
                cluster.jmap_session_url,
                message_ids,
            )


async def _fill_inboxes(cluster: LocalCluster) -> dict[str, list[str]]:
    message_ids = {}
    async with cluster.client(deadline_s=callers.DEADLINE_S) as mail:
        for account, size in INBOX_SIZES.items():
            await create_login(mail, account)
            deliveries = (mail.deliver(callers.create_message(), to=[account]) for _ in range(size))
            receipts = await asyncio.gather(*deliveries)
            message_ids[account] = [each.recipients[0].message_id for each in receipts]
    return message_ids


async def _open_quiet_calls(access: ClusterAccess, stack: AsyncExitStack) -> dict[str, Call]:
    stubs = callers.StubCaller(access, QUIET)
    await stack.enter_async_context(stubs.channel)
    imap = await callers.ImapCaller.connect(access.imap)
    stack.callback(imap.close)
    await imap.select_inbox(QUIET)
    lmtp = await callers.LmtpCaller.connect(access.lmtp)
    stack.callback(lmtp.close)
    await lmtp.greet()
    jmap = callers.JmapCaller(QUIET)
    await stack.enter_async_context(jmap.http)
    await jmap.read_session(access.jmap_session_url)
    # The deliveries go to another account, so that the cost of the reads stays the same.
    return {
        "gRPC read": partial(stubs.read, QUIET),
        "gRPC list": partial(stubs.list_threads, QUIET),
        "gRPC search": partial(stubs.search, QUIET),
        "gRPC delivery": partial(stubs.deliver, RECIPIENT),
        "IMAP read": partial(imap.run_command, "FETCH 1 BODY.PEEK[]"),
        "JMAP list": partial(jmap.list_emails, 10),
        "LMTP delivery": partial(lmtp.deliver, RECIPIENT),
    }


async def _measure_medians_s(calls: Mapping[str, Call], seconds: float) -> dict[str, float]:
    durations_s = defaultdict(list)
    end_s = time.perf_counter() + seconds
    while time.perf_counter() < end_s:
        for kind, call in calls.items():
            await asyncio.sleep(random.uniform(0, 2 * PAUSE_S))
            start_s = time.perf_counter()
            await call()
            durations_s[kind].append(time.perf_counter() - start_s)
    return {kind: median(each) for kind, each in durations_s.items()}


@contextmanager
def _run_process(function: Callable[[], object]) -> Iterator[BaseProcess]:
    process = _PROCESSES.Process(target=function, daemon=True)
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()


def _keep_busy(core: int) -> None:
    os.sched_setaffinity(0, [core])
    parent = os.getppid()
    while os.getppid() == parent:
        sum(range(100_000))


async def _measure_control(
    calls: Mapping[str, Call], cores: Sequence[int], seconds: float
) -> dict[str, float]:
    with ExitStack() as stack:
        for core in cores:
            stack.enter_context(_run_process(partial(_keep_busy, core)))
        await _measure_medians_s(calls, 4 * WARM_UP_S)
        return await _measure_medians_s(calls, 2 * seconds)


def choose_caller_core(name: str, cores: Sequence[int]) -> int:
    """Return the core of a busy user. The node has the first of the cores, and the router the next.

    A separate caller gets a third core, or that of the node on a machine with only two.
    """
    if name not in SEPARATE_CALLERS:
        return cores[:2][-1]
    return cores[2] if len(cores) > 2 else cores[0]


async def _measure_beside(
    name: str, core: int, access: ClusterAccess, calls: Mapping[str, Call], seconds: float
) -> tuple[dict[str, float], float]:
    """Return the medians of the quiet user, and the rate of the busy one's successful calls."""
    successes = _PROCESSES.Value("q", 0, lock=False)
    with _run_process(partial(run_workload, name, core, access, successes)) as process:
        async with asyncio.timeout(callers.DEADLINE_S):
            while process.is_alive() and not successes.value:
                await _measure_medians_s(calls, PAUSE_S)
        await _measure_medians_s(calls, WARM_UP_S)
        first_count = successes.value
        start_s = time.perf_counter()
        medians_s = await _measure_medians_s(calls, seconds)
        if not process.is_alive():
            raise RuntimeError(f"the workload {name} has ended")
        return medians_s, (successes.value - first_count) / (time.perf_counter() - start_s)


class NeighbourResults:
    """The figures of all rounds, by workload and by the kind of the quiet call."""

    def __init__(self) -> None:
        self.control_ms = defaultdict[str, list[float]](list)
        self.ratios = defaultdict[tuple[str, str], list[float]](list)
        self.busy_rates = defaultdict[str, list[float]](list)

    async def add_round(self, names: Sequence[str], cores: Sequence[int], seconds: float) -> None:
        """Measure the control and some workloads on a new cluster."""
        async with _run_cluster(cores[:2]) as access, AsyncExitStack() as stack:
            calls = await _open_quiet_calls(access, stack)
            control_s = await _measure_control(calls, cores[:2], seconds)
            for kind, median_s in control_s.items():
                self.control_ms[kind].append(1000 * median_s)
            for name in names:
                core = choose_caller_core(name, cores)
                medians_s, rate = await _measure_beside(name, core, access, calls, seconds)
                self.busy_rates[name].append(rate)
                for kind, median_s in medians_s.items():
                    self.ratios[name, kind].append(median_s / control_s[kind])
                ratios = " ".join(f"{self.ratios[name, kind][-1]:.1f}" for kind in medians_s)
                print(f"{name}: {ratios}; {rate:,.1f} calls/s", file=sys.stderr)

    def format_table(self) -> list[str]:
        kinds = list(self.control_ms)
        rows = [["control, ms", *map(_format_range, self.control_ms.values()), ""]]
        for name, rates in self.busy_rates.items():
            ratios = [_format_range(self.ratios[name, kind]) for kind in kinds]
            rows.append([name, *ratios, _format_range(rates)])
        return figures.table(["neighbour", *kinds, "its own calls/s"], rows)


def _format_range(values: Sequence[float]) -> str:
    if len(values) == 1:
        return f"{values[0]:,.1f}"
    return f"{median(values):,.1f} ({min(values):,.1f} to {max(values):,.1f})"


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench neighbours")
    parser.add_argument("--quick", action="store_true", help="only check that the workloads run")
    parser.add_argument("--rounds", type=pairing.parse_rounds, default=3)
    parser.add_argument("--slice", type=float, default=4.0, help="the seconds of one workload")
    parser.add_argument("--rows", default=",".join(WORKLOADS), help="the names of the workloads")
    options = parser.parse_args(arguments)
    names = options.rows.split(",")
    if not set(names) <= WORKLOADS.keys():
        parser.error(f"--rows must be a comma-separated list of: {', '.join(WORKLOADS)}")
    if not options.slice > 0:
        parser.error("--slice must be positive")
    cores = sorted(os.sched_getaffinity(0))
    results = NeighbourResults()
    for _ in range(1 if options.quick else options.rounds):
        uvloop.run(results.add_round(names, cores, PAUSE_S if options.quick else options.slice))
    lines = [figures.format_provenance("make bench NAME=neighbours"), "", *results.format_table()]
    print("\n".join(lines))
    if options.quick:
        return 0
    figures.write("neighbours", lines)
    misses = [key for key, each in results.ratios.items() if median(each) > RATIO_MAX]
    for name, kind in misses:
        print(f"beside {name}, the ratio of {kind} exceeds {RATIO_MAX:g}", file=sys.stderr)
    return 1 if misses else 0
