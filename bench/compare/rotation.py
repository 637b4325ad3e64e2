"""Measures running systems in rounds of timed slices, one system at a time.

After its turn, a system that has written finishes its deferred work, and dirty pages are flushed,
so that it does not slow down the next system.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from enum import Enum, auto
from pathlib import Path

from bench.compare import disk
from bench.compare.daemon import make_directory
from bench.compare.deferred import DeferredWork, IdleCost, measure_idle_cost, wait_for_deferred_work
from bench.compare.interface import Fill, PeerServer
from bench.compare.results import ComparisonScale, SliceTable, TimedRun
from bench.compare.worker import Worker
from bench.harness import cpu_s, list_descendants, sum_cpu_s
from bench.pairing import order_for_round

WARM_UP_S = 0.25
# The index works in batches, whose fixed costs would dominate a short slice.
CHARGED_SLICE_FACTOR = 2
IDLE = "idle"  # Every system offers this workload, which makes no calls.


class Phase(Enum):
    """The kinds of workloads, in the order of measurement.

    Reads come first, so that every system holds the same messages, and they defer no work. A slice
    of a CHARGED workload is followed by its deferred work, which is measured. The index starts only
    after several seconds, so all CHANGES of a system's turn share one wait, as do all its BURSTS.
    """

    READS = auto()
    CHANGES = auto()
    CHARGED = auto()
    BURSTS = auto()

    @property
    def shares_wait(self) -> bool:
        return self in {Phase.CHANGES, Phase.BURSTS}


class Rotation:
    """Running systems and their clients. `unfinished` names those whose deferred work timed out."""

    def __init__(self, directory: Path, scale: ComparisonScale) -> None:
        self._directory, self._scale = directory, scale
        self.servers: dict[str, PeerServer] = {}
        self.workers: dict[str, Worker] = {}
        self.unfinished: set[str] = set()
        self._idle_costs: dict[str, IdleCost] = {}

    async def measure(self, workloads: Sequence[str], phase: Phase) -> SliceTable:
        """Measure each workload once per round on every system that offers it."""
        turns = {
            peer: offered
            for peer, worker in self.workers.items()
            if (offered := [each for each in workloads if each in worker.workloads])
        }
        await asyncio.gather(*(each.disconnect() for each in self.workers.values()))
        for peer, offered in turns.items():
            for workload in offered:
                await self.workers[peer].run(workload, WARM_UP_S)
        if phase is Phase.CHARGED:  # The device also counts the late writes of idle systems.
            await asyncio.gather(*(each.checkpoint() for each in self.servers.values()))
        await self.wait_until_idle(turns)
        if phase is Phase.CHARGED and not self._idle_costs:
            await self.calibrate()
        slices: SliceTable = {workload: {} for workload in workloads}
        for number in range(self._scale.rounds):
            for peer in order_for_round(turns, number):
                for workload in turns[peer]:
                    if phase is Phase.CHARGED:
                        measured = await self._run_charged_slice(workload, peer)
                    else:
                        measured = await self._run_slice(workload, peer, self._scale.slice_s)
                    print_slice(workload, peer, measured)
                    slices[workload].setdefault(peer, []).append(measured)
                if phase.shares_wait:
                    await self.wait_until_idle([peer])
        return slices

    async def _run_slice(self, workload: str, peer: str, seconds: float) -> TimedRun:
        server = self.servers[peer]
        parents = (
            pid for each in self.servers.values() if each is not server for pid in each.pids()
        )
        others = list(list_descendants(parents))
        others_s, start_s, used_s = sum_cpu_s(others), time.monotonic(), cpu_s(server.pids())
        done = await self.workers[peer].run(workload, seconds)
        if not done.units:
            raise RuntimeError(f"all {done.failed} calls to {server.title} failed")
        others_cores = (sum_cpu_s(others) - others_s) / (time.monotonic() - start_s)
        return TimedRun(done, cpu_s(server.pids()) - used_s, None, others_cores=others_cores)

    async def _run_charged_slice(self, workload: str, peer: str) -> TimedRun:
        """Run one slice, and add its deferred work and all its disk writes to the result."""
        before = disk.written_bytes(self._directory)
        measured = await self._run_slice(workload, peer, CHARGED_SLICE_FACTOR * self._scale.slice_s)
        deferred = await self.wait_for_deferred_work(peer)
        after = disk.written_bytes(self._directory)
        written = None if before is None or after is None else after - before
        return replace(measured, deferred=deferred, written_bytes=written)

    async def measure_idle(self) -> dict[str, list[float]]:
        """Return the CPU use of one idle storage server per round, in percent of a core.

        All systems are measured at the same time, because idle systems do not compete.
        """
        nodes = {peer: server.node_pids() for peer, server in self.servers.items()}
        rounds = [
            await _sample_cores(nodes, self._scale.slice_s) for _ in range(self._scale.rounds)
        ]
        return {peer: [100 * each[peer] / len(nodes[peer]) for each in rounds] for peer in nodes}

    async def calibrate(self) -> None:
        """Learn what each idle system uses, so that it is not mistaken for deferred work."""
        costs = await asyncio.gather(*map(measure_idle_cost, self.servers.values()))
        self._idle_costs = dict(zip(self.servers, costs, strict=True))

    async def wait_for_deferred_work(self, peer: str) -> DeferredWork:
        work = await wait_for_deferred_work(self.servers[peer], idle=self._idle_costs.get(peer))
        if not work.finished:
            self.unfinished.add(peer)
        return work

    async def wait_until_idle(self, peers: Collection[str]) -> None:
        """Wait for deferred work that belongs to no slice."""
        await asyncio.gather(*map(self.wait_for_deferred_work, peers))
        os.sync()


def print_slice(workload: str, peer: str, measured: TimedRun) -> None:
    done, deferred_s = measured.done, measured.deferred.took_s
    print(
        f"  {workload:18} {peer:9} {done.per_s:8,.0f}/s, p50 {done.p50_ms:.2f} ms,"
        f" CPU of 1,000 {measured.cpu_s_per_1000:.3f} s"
        + (f", deferred {deferred_s:.2f} s" if deferred_s else "")
        + (f", {done.failed} calls failed" if done.failed else ""),
        flush=True,
    )


async def _sample_cores(pids: Mapping[str, Sequence[int]], seconds: float) -> dict[str, float]:
    """Return the cores that each group of processes uses during the next `seconds`."""
    before = {peer: (cpu_s(each), time.monotonic()) for peer, each in pids.items()}
    await asyncio.sleep(seconds)
    return {
        peer: (cpu_s(pids[peer]) - used_s) / (time.monotonic() - start_s)
        for peer, (used_s, start_s) in before.items()
    }


@asynccontextmanager
async def start_rotation(
    servers: Sequence[PeerServer],
    workloads: Collection[str],
    directory: Path,
    scale: ComparisonScale,
) -> AsyncIterator[Rotation]:
    """Start the systems that offer any of the workloads, and store only what those need."""
    rotation = Rotation(directory, scale)
    workers = {server.name: Worker(server.name, server.python) for server in servers}

    async def start(server: PeerServer) -> Fill | None:
        await workers[server.name].start()
        if offered := {IDLE, *workers[server.name].workloads}.intersection(workloads):
            await server.start(make_directory(directory / server.name))
            return Fill.for_workloads(offered, scale.large_mailbox)
        await workers[server.name].stop()
        return None

    async with AsyncExitStack() as stack:
        for server in servers:
            stack.push_async_callback(server.stop)
            stack.push_async_callback(workers[server.name].stop)
        # The systems start together, because each mostly waits for its elections.
        async with asyncio.TaskGroup() as group:
            starts = [group.create_task(start(server)) for server in servers]
        for server, started in zip(servers, starts, strict=True):
            if (fill := started.result()) is not None:
                await workers[server.name].open(server.address, fill)
                rotation.servers[server.name] = server
                rotation.workers[server.name] = workers[server.name]
                print(f"{server.name} is ready", flush=True)
        await rotation.wait_until_idle(rotation.servers)
        yield rotation
