"""Compare two near nodes and a distant one with three near nodes, on emulated links (needs root).

Four clusters of three shards run at the same time and are measured in turn. Each has one caller,
which is 1 ms away from the near nodes.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from statistics import median

from bench import figures
from bench.harness import MIB
from bench.levels import ALL, QUORUM
from bench.links import network
from bench.links.callers import RemoteCaller, start_caller
from bench.links.cluster import LinkedCluster, start_cluster
from bench.links.history import measure_outage_s
from bench.links.probes import Probe
from bench.links.topology import LAN, NODES, ONE_SITE, TWO_SITES
from bench.pairing import order_for_round

SHARDS = 3
ACCOUNTS_PER_SHARD = 3
LATENCY_RATIO_MAX = 1.3
BYTES_PER_BYTE_MAX = 1.2
WRITES_PER_S = 20
FAILURE_S = 5
CATCH_UP_DEADLINE_S = 90.0
# Duplicates of an entry can still be on their way when the follower has caught up.
DRAIN_S = 1.0

_SLOW_LINK = network.LinkProfile(80, mbit_per_s=20)
TOPOLOGIES = (
    replace(ONE_SITE, name="three near nodes", leader_zones=()),
    replace(TWO_SITES, name="one distant node", leader_zones=()),
    replace(TWO_SITES, name="with `leader_zones`"),
    replace(TWO_SITES, name="and 20 Mbit/s", links=(LAN, _SLOW_LINK, _SLOW_LINK)),
)


@dataclass(frozen=True, slots=True)
class SitesScale:
    """The number of writes to each account, the size of the large mail, and the number of kills."""

    rounds: int = 60
    large_mib: int = 20
    kills: int = 3
    rest_s: float = 10.0  # The controller moves no leader to a node that has only just returned.


QUICK = SitesScale(rounds=6, large_mib=8, kills=1, rest_s=0.0)


@dataclass(slots=True)
class SiteTrial:
    """One cluster with its caller, and what has been measured on it."""

    cluster: LinkedCluster
    caller: RemoteCaller
    shards: dict[str, int]  # The keys are the accounts.
    writes_ms: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    large_s: float = 0.0
    caught_up_s: float = 0.0
    bytes_per_byte: float = 0.0
    backlog_writes_ms: list[float] = field(default_factory=list)
    pauses_s: list[float] = field(default_factory=list)
    degraded_writes_ms: list[float] = field(default_factory=list)

    async def time_write_ms(self, account: str) -> float:
        [call] = await self.caller.run_checked([Probe(QUORUM, account)])
        return call.latency_ms

    def compare(self, baseline: SiteTrial) -> float:
        """Return the largest ratio of an account's median latency to its median in `baseline`."""
        return max(
            median(times_ms) / median(baseline.writes_ms[account])
            for account, times_ms in self.writes_ms.items()
        )

    async def deliver_large_mail(self, size: int) -> None:
        """Deliver to the slowest account, and write to it until every replica has the mail."""
        account = max(self.writes_ms, key=lambda each: median(self.writes_ms[each]))
        before = self._count_received_bytes()
        [call] = await self.caller.run_checked([Probe(QUORUM, account, random_bytes=size)])
        self.large_s = call.end_s - call.start_s
        async with asyncio.TaskGroup() as group:
            catching_up = group.create_task(self._wait_for_replicas(account))
            while not catching_up.done() or len(self.backlog_writes_ms) < WRITES_PER_S:
                self.backlog_writes_ms.append(await self.time_write_ms(account))
                await asyncio.sleep(1 / WRITES_PER_S)
        self.caught_up_s = catching_up.result() - call.start_s
        await asyncio.sleep(DRAIN_S)
        self.bytes_per_byte = max((self._count_received_bytes() - before).values()) / size

    async def _wait_for_replicas(self, account: str) -> float:
        """Return the time at which all replicas have stored a write that follows the large mail."""
        probe = Probe(ALL, account)
        async with self.cluster.client(deadline_s=CATCH_UP_DEADLINE_S) as mail:
            await mail.deliver(probe.build_message(), to=[account], **ALL.args)
            return time.monotonic()

    def _count_received_bytes(self) -> Counter[int]:
        """Count the bytes of the IP packets that each node has received from the other nodes."""
        received: Counter[int] = Counter()
        for source in NODES:
            for target in NODES:
                received[target] += self.cluster.network.get_link(source, target).carried_bytes
        return received

    async def kill_leader(self) -> None:
        """Kill the node that leads the most shards, write to every shard, and restart the node."""
        await self.cluster.wait_for_placement()
        [(node, _)] = Counter((await self.cluster.leaders()).values()).most_common(1)
        accounts = {shard: account for account, shard in self.shards.items()}.values()
        for account in accounts:
            await self.time_write_ms(account)  # The client learns the current leader.
        probes = [Probe(QUORUM, each, FAILURE_S * WRITES_PER_S, FAILURE_S) for each in accounts]
        start_s = time.monotonic()
        self.cluster.kill_soon(node)
        calls = await self.caller.run_checked(probes)
        end_s = max(each.end_s for each in calls)
        series = [[each for each in calls if each.account == account] for account in accounts]
        self.pauses_s.append(max(measure_outage_s(each, start_s, end_s) for each in series))
        self.degraded_writes_ms += [await self.time_write_ms(each) for each in self.shards]
        self.cluster.kill(node)
        self.cluster.start(node)
        await self.cluster.wait_ready()


async def measure(scale: SitesScale) -> list[SiteTrial]:
    """Return the completed trials in the order of TOPOLOGIES."""
    async with AsyncExitStack() as stack:
        trials = []
        for topology in TOPOLOGIES:
            print(f"starting: {topology.name}", flush=True)
            cluster = await stack.enter_async_context(start_cluster(topology, SHARDS))
            stack.callback(cluster.kill_all_nodes)  # A graceful stop would only take longer.
            caller = stack.enter_context(start_caller(cluster, NODES[0]))
            shards = await cluster.create_accounts(ACCOUNTS_PER_SHARD)
            await caller.run_checked([Probe(QUORUM, each) for each in shards])
            trials.append(SiteTrial(cluster, caller, shards))
        print("measuring small writes", flush=True)
        for number in range(scale.rounds):
            for trial in order_for_round(trials, number):
                # The first write after a pause is slower, so the accounts take turns at it.
                for account in order_for_round(trial.shards, number):
                    trial.writes_ms[account].append(await trial.time_write_ms(account))
        print("delivering a large mail", flush=True)
        for trial in trials:
            await trial.deliver_large_mail(scale.large_mib * MIB)
        print("killing near nodes", flush=True)
        near, _, preferred, _ = trials
        for number in range(scale.kills):
            if number:
                await asyncio.sleep(scale.rest_s)
            await near.kill_leader()
            await preferred.kill_leader()
    return trials


def _format_column(trial: SiteTrial, baseline: SiteTrial, scale: SitesScale) -> dict[str, str]:
    medians_ms = [median(each) for each in trial.writes_ms.values()]
    large = f"mail of {scale.large_mib} MiB"
    cells = {
        "write, fastest account, ms": f"{min(medians_ms):.1f}",
        "write, slowest account, ms": f"{max(medians_ms):.1f}",
        "largest ratio of an account to three near nodes": f"{trial.compare(baseline):.2f}",
        f"{large}, acknowledged after, s": f"{trial.large_s:.1f}",
        f"{large}, on all replicas after, s": f"{trial.caught_up_s:.1f}",
        "bytes to a follower per byte of that mail": f"{trial.bytes_per_byte:.2f}",
        "write while followers catch up, median, ms": f"{median(trial.backlog_writes_ms):.1f}",
        "write while followers catch up, longest, ms": f"{max(trial.backlog_writes_ms):.1f}",
    }
    if trial.pauses_s:
        pauses = ", ".join(f"{each:.2f}" for each in sorted(trial.pauses_s))
        cells["pause after each kill of a near node, s"] = pauses
        cells["write while that node is down, ms"] = f"{median(trial.degraded_writes_ms):.1f}"
    return cells


def report(trials: Sequence[SiteTrial], scale: SitesScale) -> Iterator[str]:
    columns = [_format_column(each, trials[0], scale) for each in trials]
    rows = [[row, *(each.get(row, "-") for each in columns)] for row in columns[0]]
    yield from figures.table(["at QUORUM", *(each.name for each in TOPOLOGIES)], rows)
    yield ""
    algorithm = network.read_congestion_control()
    yield f"Writes to each account: {scale.rounds}. TCP congestion control: {algorithm}."


def main(arguments: Sequence[str]) -> int:
    """Run the benchmark. With --check, return 1 if a figure exceeds its limit."""
    parser = argparse.ArgumentParser(prog="bench sites", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run briefly; record nothing")
    parser.add_argument("--check", action="store_true", help="fail if a figure exceeds its limit")
    options = parser.parse_args(arguments)
    network.isolate_process()
    scale = QUICK if options.quick else SitesScale()
    trials = asyncio.run(measure(scale))
    lines = list(report(trials, scale))
    print("\n".join(lines))
    if not options.quick:
        figures.write("sites", [figures.format_provenance("make bench NAME=sites"), "", *lines])
    if not options.check:
        return 0
    print(
        f"limits: a ratio of {LATENCY_RATIO_MAX} with leader_zones, "
        f"and {BYTES_PER_BYTE_MAX} bytes per byte at 20 Mbit/s"
    )
    near, _, preferred, slow = trials
    is_slow = preferred.compare(near) > LATENCY_RATIO_MAX
    return int(is_slow or slow.bytes_per_byte > BYTES_PER_BYTE_MAX)
