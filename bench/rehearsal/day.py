"""Rehearse a day of cluster operations under load (at most 28 minutes).

The cluster starts with three nodes and a router. Two nodes join, one is drained and decommissioned,
and one is killed and replaced. Then all nodes move into zones, and every process is restarted.
After each step, client latency is compared with the preceding quiet period, and the replicas are
checked against the cluster map. All data is verified at the end. The exit status is 1 if a
guarantee was violated.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import tempfile
import time
import traceback
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from bench import figures
from bench.harness import MIB, percentile
from bench.rehearsal.clients import CallRecord, LoadClients
from bench.rehearsal.inspector import ClusterInspector, Inspection, active_nodes, groups
from mailraft.cluster.errors import ClusterError
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.checks import IntegrityChecker
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import job_pb2
from mailraft.wire import errors

LIMIT_S = 28 * 60.0
JOB_DEADLINE_S = 240.0
SETTLE_DEADLINE_S = 60.0
# A process must exit within this time after its removal or SIGTERM.
EXIT_DEADLINE_S = 20.0
HOLD_S = 5.0  # how long a drained node stays drained
JOIN_TOLERANCE = 0.05
REPORTED_MAX = 10
SLOW_S = 1.0  # Slower calls are reported.


@dataclass(frozen=True, slots=True)
class RehearsalScale:
    """The size of a rehearsal.

    `fill` is the initial number of messages per worker. `zones` lists the zones of the replacement
    nodes; if it is empty, the nodes are not moved into zones.
    """

    shards: int
    fill: int
    quiet_s: float
    zones: tuple[str, ...]


FULL = RehearsalScale(shards=8, fill=150, quiet_s=15.0, zones=("a", "b", "c", "a"))
QUICK = RehearsalScale(shards=4, fill=20, quiet_s=4.0, zones=())


@dataclass(slots=True)
class StepResult:
    """The client calls before and during one step, and the cluster's state after it."""

    name: str
    planned: bool = True
    took_s: float = 0.0
    before: list[CallRecord] = field(default_factory=list)
    during: list[CallRecord] = field(default_factory=list)
    moved: int = 0
    moved_bytes: int = 0
    end: Inspection = field(default_factory=Inspection)
    notes: list[str] = field(default_factory=list)

    HEADER = (
        *("step", "s", "calls", "failed", "p50 ms", "p99 ms", "before", "longest write s"),
        *("moved", "MiB of mail", "under-replicated", "left over"),
    )

    @property
    def failed(self) -> list[CallRecord]:
        return [each for each in self.during if each.error]

    def cells(self) -> tuple[str, ...]:
        p50_ms, p99_ms = _latencies_ms(self.during)
        before_p50_ms, before_p99_ms = _latencies_ms(self.before)
        writes = [each.took_s for each in self.during if each.kind in ("deliver", "flag")]
        return (
            self.name + ("" if self.planned else " (unplanned)"),
            f"{self.took_s:.0f}",
            str(len(self.during)),
            str(len(self.failed)),
            f"{p50_ms:.0f}",
            f"{p99_ms:.0f}",
            f"{before_p50_ms:.0f} / {before_p99_ms:.0f}",
            f"{max(writes, default=0.0):.2f}",
            str(self.moved),
            f"{self.moved_bytes / MIB:.1f}",
            str(len(self.end.under_replicated)),
            str(len(self.end.left_over)),
        )


class Rehearsal:
    """Runs the steps of the rehearsal and collects the violated guarantees."""

    def __init__(
        self,
        cluster: LocalCluster,
        operator: AdminClient,
        clients: LoadClients,
        scale: RehearsalScale,
        log: Callable[[str], None],
    ) -> None:
        self.rows: list[StepResult] = []
        self.violations: list[str] = []
        self._cluster, self._operator, self._clients = cluster, operator, clients
        self._watcher = ClusterInspector(cluster, operator)
        self._scale, self._log = scale, log

    async def run(self) -> None:
        """Run all steps in order."""
        async with self._step("baseline"):
            await asyncio.sleep(self._scale.quiet_s)
        for _ in range(2):
            await self._join()
        await self._drain(2)
        await self._decommission(2)
        await self._replace_killed()
        if self._scale.zones:
            await self._move_into_zones()
        await self._restart_nodes()
        async with self._step("restart the router"):
            await self._cluster.restart_router()
            await self._cluster.wait_ready()

    async def verify(self) -> None:
        """Stop the load, verify all data, and compare the replicas."""
        await self._clients.stop()
        violations = await self._clients.check()
        self._log(f"read back: {self._clients.stored_count} messages, {len(violations)} violations")
        self._record_violations("read back: ", list(map(str, violations)))
        cluster_map = await self._operator.newest_map()
        async with IntegrityChecker(cluster_map, self._cluster.credentials()) as checks:
            compared, bodies = await checks.compare(), await checks.audit()
        equal = sum(len(each.matching) for each in compared)
        stored = sum(each.stored for each in bodies)
        self._log(f"replicas: {equal} of {sum(each.replicas for each in compared)} match")
        self._log(f"bodies: {stored} on {len(bodies)} replicas")
        self._record_violations(
            "hash: ", [str(each) for each in compared if each.differing or each.missing]
        )
        self._record_violations(
            "bodies: ", [str(each) for each in bodies if each.has_errors or each.error]
        )
        alarms = [each.message for each in (await self._operator.status()).alarms]
        self._record_violations("alarm: ", alarms)

    async def _join(self) -> None:
        """Add a node, and check that no more than its share of the replicas moves."""
        name = f"add n{_next_number(self._cluster)}"
        async with self._step(name) as row:
            joined = await self._grow()
            planned = await self._operator.rebalance()
            await self._wait_for_job(planned.job)
            cluster_map = await self._operator.newest_map()
            nodes = len(active_nodes(cluster_map))
            replicas = [each for shard in groups(cluster_map) for each in shard.replicas]
            share = len(planned.moves) / len(replicas)
            took = sum(each.node_id == joined for each in replicas)
            row.notes.append(
                f"n{joined} took {took}, {len(planned.moves)} of {len(replicas)} replicas moved "
                f"({share:.0%}, 1/{nodes} is {1 / nodes:.0%})"
            )
            if share > 1 / nodes + JOIN_TOLERANCE:
                self._record_violations(f"{name}: ", row.notes)

    async def _drain(self, node: int) -> None:
        """Drain a node, check that it leads no shard, and undrain it."""
        async with self._step(f"drain n{node}, undrain it") as row:
            start_s = time.monotonic()
            await self._wait_for_job(await self._operator.drain(node))
            row.notes.append(f"drained in {time.monotonic() - start_s:.1f} s")
            until_s = time.monotonic() + HOLD_S
            while time.monotonic() < until_s:
                led = [s for s, leader in (await self._cluster.leaders()).items() if leader == node]
                self._record_violations(f"n{node} is drained and leads ", map(str, led))
                await asyncio.sleep(0.5)
            await self._operator.undrain(node)

    async def _decommission(self, node: int) -> None:
        async with self._step(f"decommission n{node}") as row:
            await self._leave(node)
            row.notes.append(f"n{node} exited and has no replica on its disk")

    async def _leave(self, node: int) -> None:
        """Decommission a node, and check that it exits and keeps no replica on disk."""
        await self._wait_for_job(await self._operator.decommission(node))
        await self._wait_for_exit(node)
        left = self._watcher.on_disk(node)
        self._record_violations(f"n{node} was removed and has on its disk ", map(str, left))

    async def _wait_for_exit(self, node: int) -> None:
        """Wait for a node's process to exit, and record a violation unless it exits cleanly."""
        in_time = await self._cluster.stopped(node, EXIT_DEADLINE_S)
        if not in_time or any(each.name == f"n{node}" for each in self._cluster.ended()):
            self._record_violations(
                f"n{node} ", ["did not exit cleanly" if in_time else "did not exit"]
            )

    async def _replace_killed(self) -> None:
        """Kill the node that runs the controller, remove it, and add a replacement."""
        number = await self._watcher.meta_leader()
        async with self._step(f"kill n{number} permanently, remove it", planned=False) as row:
            start_s = time.monotonic()
            self._cluster.kill(number)
            self._cluster.forget(number)
            await self._remove_dead_node(number)
            row.notes.append(f"three replicas everywhere after {time.monotonic() - start_s:.1f} s")
        async with self._step(f"add n{_next_number(self._cluster)} as its replacement"):
            await self._grow()
            await self._wait_for_job((await self._operator.rebalance()).job)

    async def _remove_dead_node(self, number: int) -> None:
        """Remove a dead node as soon as it counts as unreachable, and wait for the job."""
        until_s = time.monotonic() + JOB_DEADLINE_S
        while True:
            try:
                await self._operator.remove(number)
                break
            except errors.NodeReachableError:
                if time.monotonic() > until_s:
                    raise
                await asyncio.sleep(0.5)
        [job] = [
            each for each in await self._operator.jobs() if each.spec.decommission.node_id == number
        ]
        await self._wait_for_job(job)

    async def _move_into_zones(self) -> None:
        """Replace each node with one that has a zone, because a zone is fixed at admission."""
        old = sorted(each.id for each in active_nodes(await self._operator.newest_map()))
        for node, zone in itertools.zip_longest(old, self._scale.zones):
            if zone is None:
                async with self._step(f"decommission n{node}"):
                    await self._leave(node)
                continue
            name = f"swap n{node} for n{_next_number(self._cluster)} in zone {zone}"
            async with self._step(name):
                await self._grow(zone=zone)
                await self._leave(node)
        async with self._step("rebalance over the zones") as row:
            await self._wait_for_job((await self._operator.rebalance()).job)
            cluster_map = await self._operator.newest_map()
            zones = {each.id: each.zone for each in active_nodes(cluster_map)}
            for shard in groups(cluster_map):
                shard_zones = {zones[each.node_id] for each in shard.replicas}
                if len(shard_zones) < len(shard.replicas):
                    self._record_violations(
                        "zones: ", [f"s{shard.id} is in {sorted(shard_zones)} only"]
                    )
            row.notes.append(f"every group has its replicas in {len(set(zones.values()))} zones")

    async def _restart_nodes(self) -> None:
        """Restart the nodes one at a time, waiting for full replication after each."""
        async with self._step("rolling restart of all nodes") as row:
            for node in sorted(each.id for each in active_nodes(await self._operator.newest_map())):
                start_s = time.monotonic()
                self._cluster.terminate(node)
                await self._wait_for_exit(node)
                self._cluster.start(node)
                await self._cluster.wait_ready()
                end = await self._wait_until_settled()
                self._record_violations(f"n{node} was restarted: ", end.problems())
                row.notes.append(f"n{node} {time.monotonic() - start_s:.1f} s")

    async def _grow(self, *, zone: str = "") -> int:
        """Add a node, and wait until the controller reaches it and can assign replicas to it."""
        joined = await self._cluster.grow(zone=zone)
        await self._cluster.wait_ready()
        await self._watcher.wait_reachable(joined)
        return joined

    async def _wait_for_job(self, job: job_pb2.Job) -> None:
        ended = await self._operator.wait_for_job(job.id, deadline_s=JOB_DEADLINE_S)
        if ended.state != job_pb2.JOB_STATE_SUCCEEDED:
            self._record_violations("job: ", [" ".join(str(ended).split())])

    @asynccontextmanager
    async def _step(self, name: str, *, planned: bool = True) -> AsyncIterator[StepResult]:
        """Wrap a step: observe a quiet period first, then wait for recovery and report the
        result.
        """
        row = StepResult(name, planned)
        await asyncio.sleep(self._scale.quiet_s)
        known = await self._watcher.finished_moves()
        start_s = time.monotonic()
        yield row
        row.end = await self._wait_until_settled()
        ended_s = time.monotonic()
        row.took_s = ended_s - start_s
        await self._clients.wait_for_calls(ended_s)
        row.before = _scheduled_between(self._clients.calls, start_s - self._scale.quiet_s, start_s)
        row.during = _scheduled_between(self._clients.calls, start_s, ended_s)
        moves = {
            key: spec
            for key, spec in (await self._watcher.finished_moves()).items()
            if key not in known
        }
        row.moved = len(moves)
        row.moved_bytes = sum(self._clients.bytes_in(each.shard) for each in moves.values())
        self._report(row)

    async def _wait_until_settled(self) -> Inspection:
        """Wait until no job is open and the replicas match the cluster map, or until the
        timeout.
        """
        until_s = time.monotonic() + SETTLE_DEADLINE_S
        while True:
            inspection = await self._watcher.inspect()
            if not inspection.problems() or time.monotonic() > until_s:
                return inspection
            await asyncio.sleep(0.5)

    def _report(self, row: StepResult) -> None:
        self.rows.append(row)
        cells = dict(zip(StepResult.HEADER, row.cells(), strict=True))
        self._log("{step}: {s} s".format(**cells))
        self._log(
            "  {calls} calls, {failed} failed, longest write {longest write s} s".format(**cells)
        )
        self._log("  p50 {p50 ms} ms, p99 {p99 ms} ms (before: {before})".format(**cells))
        self._log("  {moved} replicas moved, with {MiB of mail} MiB of mail".format(**cells))
        for note in row.notes:
            self._log(f"  {note}")
        slowest = max(row.during, key=lambda each: each.took_s, default=None)
        if slowest is not None and slowest.took_s > SLOW_S:
            self._log(f"  slowest: {slowest}")
        for call in row.failed[:REPORTED_MAX]:
            self._log(f"  failed: {call}")
        if row.planned and row.failed:
            self._record_violations(f"{row.name}: ", [f"{len(row.failed)} calls failed"])
        self._record_violations(f"{row.name}: ", row.end.problems())

    def _record_violations(self, prefix: str, complaints: Iterable[str]) -> None:
        found = [prefix + complaint for complaint in complaints]
        if len(found) > REPORTED_MAX:
            found[REPORTED_MAX:] = [f"{prefix}{len(found) - REPORTED_MAX} more like these"]
        for complaint in found:
            self._log(f"  VIOLATION: {complaint}")
        self.violations += found


def _next_number(cluster: LocalCluster) -> int:
    return max(node.id for node in cluster.map.nodes) + 1


def _scheduled_between(
    calls: Sequence[CallRecord], start_s: float, end_s: float
) -> list[CallRecord]:
    return [each for each in calls if start_s <= each.due_s < end_s]


def _latencies_ms(calls: Sequence[CallRecord]) -> tuple[float, float]:
    """Return the p50 and p99 latency of the calls in milliseconds."""
    times_s = [each.took_s for each in calls]
    return percentile(times_s, 0.5) * 1000, percentile(times_s, 0.99) * 1000


def _table(rows: Sequence[StepResult]) -> Iterable[str]:
    lines = [StepResult.HEADER, *(row.cells() for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for name, *cells in lines:
        aligned = map(str.rjust, cells, widths[1:], strict=True)
        yield "  ".join([name.ljust(widths[0]), *aligned])


def summary(rows: Iterable[StepResult]) -> list[str]:
    """Return the summary table of the result."""
    columns = ("step", "s", "calls", "failed", "p99 ms", "longest write s")
    cells = (dict(zip(StepResult.HEADER, row.cells(), strict=True)) for row in rows)
    return figures.table(columns, ([each[name] for name in columns] for each in cells))


async def rehearse(
    directory: Path, scale: RehearsalScale, seed: int, log: Callable[[str], None]
) -> bool:
    """Run the rehearsal on a new cluster, stop the cluster, and return whether it passed."""
    start_s = time.monotonic()
    async with LocalCluster(directory, LocalOptions(nodes=3, shards=scale.shards)) as cluster:
        await cluster.wait_ready()
        async with (
            AdminClient(cluster.router_address, cluster.credentials()) as operator,
            LoadClients(cluster, seed=seed, fill=scale.fill) as clients,
        ):
            rehearsal = Rehearsal(cluster, operator, clients, scale, log)
            try:
                await rehearsal.run()
            except (errors.MailraftError, ClusterError, TimeoutError) as error:
                # A TimeoutError has no message that says which wait has expired.
                log(traceback.format_exc())
                rehearsal.violations.append(f"the rehearsal ended early: {error!r}")
            await rehearsal.verify()
    took_s = time.monotonic() - start_s
    for line in ("", *_table(rehearsal.rows), ""):
        log(line)
    if took_s > LIMIT_S:
        rehearsal.violations.append(f"it took more than {LIMIT_S / 60:.0f} minutes")
    for each in rehearsal.violations:
        log(f"VIOLATION: {each}")
    calls = len(clients.calls)
    failed = sum(bool(each.error) for each in clients.calls)
    kept = "all guarantees held" if not rehearsal.violations else "guarantees were violated"
    log(f"{kept}: {calls} calls, {failed} failed, in {took_s / 60:.1f} minutes, seed {seed}")
    if scale is FULL and not rehearsal.violations:
        figures.write(
            "rehearse",
            [figures.format_provenance("make bench NAME=rehearse"), "", *summary(rehearsal.rows)],
        )
    return not rehearsal.violations


def main(arguments: Sequence[str]) -> int:
    """Run the rehearsal in a temporary or given directory, and return the exit status."""
    parser = argparse.ArgumentParser(prog="bench rehearse", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="seed for the client workload")
    parser.add_argument(
        "--quick", action="store_true", help="use less data and skip the zone steps"
    )
    parser.add_argument("--folder", type=Path, help="new directory that keeps the data and logs")
    parsed = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="mailraft-rehearsal-") as name:
        directory = parsed.folder or Path(name) / "cluster"
        scale = QUICK if parsed.quick else FULL
        kept = asyncio.run(
            rehearse(directory, scale, parsed.seed, lambda line: print(line, flush=True))
        )
    return 0 if kept else 1
