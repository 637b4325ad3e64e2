"""Runs every IMAP command and LMTP delivery at one and at ten times the size.

It compares the CPU time, memory and longest event loop stall of a real gateway process, and exits
with status 1 if a command grows faster than n log n or blocks the event loop.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import ssl
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import NamedTuple

from bench import figures
from bench.imap import workloads
from bench.imap.client import RawImapClient, repeat_noop
from bench.imap.probe import ProbedGateway, Usage, probed_gateway
from bench.imap.workloads import WorkloadSession, WorkloadStep
from bench.logins import create_login
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

FACTOR = 10
# Linear growth gives a ratio of 10, and quadratic growth gives 100. The allowances cover noise.
RATIO_MAX, CPU_ALLOWANCE_S, MEMORY_ALLOWANCE_MIB = 25, 0.1, 32
# Commands should yield every 50 ms. A garbage collection may add to a time slice.
STALL_MAX_S = 0.1


class Dimension(NamedTuple):
    """A quantity that grows, with its larger size in the full and in the quick run."""

    workload: Callable[[WorkloadSession, int], Iterator[WorkloadStep]]
    full_size: int
    quick_size: int


DIMENSIONS = {
    "messages": Dimension(workloads.messages, 50_000, 2_000),
    "message bytes": Dimension(workloads.message_bytes, 50_000_000, 2_000_000),
    "mailboxes": Dimension(workloads.mailboxes, 2_000, 300),
    "command bytes": Dimension(workloads.command_bytes, 60_000, 60_000),
}


class Measurement(NamedTuple):
    """The gateway's usage during one step, and the longest wall time of another user's NOOP."""

    usage: Usage
    noop_wait_s: float


class Comparison(NamedTuple):
    """One step at a tenth of `size` and at `size`."""

    name: str
    dimension: str
    size: int
    small: Measurement
    large: Measurement

    def violations(self) -> list[str]:
        """Describe each limit that the step exceeds."""
        small, large = self.small.usage, self.large.usage
        found = []
        if large.cpu_s > RATIO_MAX * small.cpu_s + CPU_ALLOWANCE_S:
            found.append(f"CPU time grows from {small.cpu_s:.3f} to {large.cpu_s:.3f} s")
        if large.memory_mib > RATIO_MAX * small.memory_mib + MEMORY_ALLOWANCE_MIB:
            found.append(f"memory grows from {small.memory_mib:.0f} to {large.memory_mib:.0f} MiB")
        if (stall_s := max(small.stall_s, large.stall_s)) > STALL_MAX_S:
            found.append(f"the event loop stalls for {stall_s * 1000:.0f} ms")
        return [f"{self.name} at {self.size:,} {self.dimension}: {each}" for each in found]


class GrowthCheck:
    """Measures workloads on a cluster of one node. Each run gets a new account and gateway."""

    def __init__(self, cluster: LocalCluster, mail: AsyncClient) -> None:
        self._cluster, self._mail = cluster, mail
        self._account_numbers = itertools.count()

    async def compare(self, dimension: str, size: int) -> list[Comparison]:
        """Run the workload of a dimension at a tenth of `size` and at `size`."""
        results = []
        for each in (size // FACTOR, size):
            accounts = await self._create_account(), await self._create_account()
            results.append(await asyncio.to_thread(self._run, dimension, each, *accounts))
        small, large = results
        return [Comparison(name, dimension, size, small[name], large[name]) for name in large]

    async def _create_account(self) -> str:
        account = f"user{next(self._account_numbers)}"
        await create_login(self._mail, account)
        return account

    def _run(self, dimension: str, size: int, account: str, other: str) -> dict[str, Measurement]:
        cluster = self._cluster
        config = cluster.folder / "gateway" / "gateway.toml"
        log_path = cluster.logs_folder / "gateway.log"
        tls = ssl.create_default_context(cafile=f"{cluster.certs_folder}/ca.pem")
        with (
            probed_gateway(config, log_path) as gateway,
            closing(RawImapClient(cluster.imap_address, account)) as imap,
            closing(RawImapClient(cluster.imap_address, other)) as neighbour,
        ):
            session = WorkloadSession(
                account, imap, cluster.imap_address, cluster.lmtp_address, tls
            )
            steps = DIMENSIONS[dimension].workload(session, size)
            try:
                return {step.name: _measure(step, gateway, neighbour) for step in steps}
            except (ValueError, OSError) as error:
                log = log_path.read_text()[-3000:]
                raise RuntimeError(
                    f"a step has failed; the gateway's log ends with {log}"
                ) from error


@asynccontextmanager
async def growth_check() -> AsyncIterator[GrowthCheck]:
    """Start a cluster in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as directory:
        options = LocalOptions(1, 1, imap_port=0, lmtp_port=0)
        async with LocalCluster(Path(directory) / "cluster", options) as cluster:
            await cluster.wait_ready()
            cluster.children()[-1].kill()  # A gateway with a probe takes over its configuration.
            async with cluster.client(deadline_s=60) as mail:
                yield GrowthCheck(cluster, mail)


def _measure(step: WorkloadStep, gateway: ProbedGateway, neighbour: RawImapClient) -> Measurement:
    gateway.usage()
    with repeat_noop(neighbour) as waits_ms:
        try:
            step.run()
        except (ValueError, OSError) as error:
            error.add_note(f"in the step {step.name}")
            raise
    return Measurement(gateway.usage(), max(waits_ms) / 1000)


def _format_table(comparisons: Sequence[Comparison]) -> list[str]:
    rows = []
    for each in comparisons:
        small, large = each.small, each.large
        rows.append((
            f"`{each.name}`",
            f"{each.size // FACTOR:,} / {each.size:,} {each.dimension}",
            f"{small.usage.cpu_s:.2f} / {large.usage.cpu_s:.2f}",
            f"{small.usage.memory_mib:.0f} / {large.usage.memory_mib:.0f}",
            f"{small.usage.stall_s * 1000:.0f} / {large.usage.stall_s * 1000:.0f}",
            f"{small.noop_wait_s * 1000:.0f} / {large.noop_wait_s * 1000:.0f}",
        ))  # fmt: skip
    heads = ["command", "size", "CPU, s", "memory, MiB", "longest stall, ms", "longest NOOP, ms"]
    return figures.table(heads, rows)


async def _compare_all(sizes: dict[str, int]) -> list[Comparison]:
    comparisons: list[Comparison] = []
    async with growth_check() as check:
        for dimension, size in sizes.items():
            start_s = time.monotonic()
            comparisons += await check.compare(dimension, size)
            print(f"{size:,} {dimension}: {time.monotonic() - start_s:.0f} s", file=sys.stderr)
    return sorted(comparisons, key=lambda each: each.large.usage.cpu_s, reverse=True)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="bench imap-growth", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="use the sizes of the test suite")
    parser.add_argument("--only", choices=DIMENSIONS, help="grow only this quantity")
    parser.add_argument("--size", type=int, help="the larger size of --only")
    parser.add_argument("--rows", type=int, default=10, help="how many commands to list")
    options = parser.parse_args(arguments)
    if options.size and not options.only:
        parser.error("--size requires --only")
    sizes = {
        name: options.size or (each.quick_size if options.quick else each.full_size)
        for name, each in DIMENSIONS.items()
        if options.only in (None, name)
    }
    comparisons = asyncio.run(_compare_all(sizes))
    lines = [
        figures.format_provenance("make bench NAME=imap-growth"),
        "",
        *_format_table(comparisons[: options.rows]),
    ]
    violations = [violation for each in comparisons for violation in each.violations()]
    print(
        *lines, "", f"{len(comparisons)} steps, {len(violations)} violations", *violations, sep="\n"
    )
    if not (options.quick or options.only):
        figures.write("imap-growth", lines)
    return int(bool(violations))
