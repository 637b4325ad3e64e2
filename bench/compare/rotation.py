"""Measures running systems in rounds of timed slices, one system at a time.

After each slice, the system finishes its deferred work and dirty pages are flushed. That work is
charged to the slice that caused it, and does not slow down the next system.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from bench.compare import disk
from bench.compare.daemon import make_directory
from bench.compare.deferred import DeferredWork, wait_for_deferred_work
from bench.compare.interface import Fill, PeerServer
from bench.compare.results import ComparisonScale, TimedRun
from bench.compare.worker import Worker
from bench.harness import cpu_s
from bench.pairing import order_for_round

WARM_UP_S = 0.5
CALIBRATION_S = 1.0
IDLE = "idle"  # Every system offers this workload, which makes no calls.


class Rotation:
    """Running systems and their clients. `unfinished` names those whose deferred work timed out."""

    def __init__(self, directory: Path, scale: ComparisonScale) -> None:
        self._directory, self._scale = directory, scale
        self.servers: dict[str, PeerServer] = {}
        self.workers: dict[str, Worker] = {}
        self.unfinished: set[str] = set()
        self._idle_cores: dict[str, float] = {}

    async def measure(self, workload: str) -> dict[str, list[TimedRun]]:
        """Measure a workload once per round on every system that offers it."""
        peers = [peer for peer, worker in self.workers.items() if workload in worker.workloads]
        warm_up_s = min(WARM_UP_S, self._scale.slice_s / 2)
        for peer in peers:
            await self.workers[peer].run(workload, warm_up_s)
        await self._wait_until_idle(peers)
        slices: dict[str, list[TimedRun]] = {peer: [] for peer in peers}
        for number in range(self._scale.rounds):
            for peer in order_for_round(peers, number):
                slices[peer].append(await self.measure_slice(workload, peer))
        return slices

    async def measure_slice(self, workload: str, peer: str) -> TimedRun:
        """Run a workload on one system for one slice, and wait for its deferred work."""
        server = self.servers[peer]
        others = [
            pid for each in self.servers.values() if each is not server for pid in each.pids()
        ]
        written = disk.written_bytes(self._directory)
        others_s, start_s, used_s = cpu_s(others), time.monotonic(), cpu_s(server.pids())
        done = await self.workers[peer].run(workload, self._scale.slice_s)
        used_s = cpu_s(server.pids()) - used_s
        # The wait starts first, so that no deferred work goes uncounted during the other sample.
        deferred, others_cores = await asyncio.gather(
            self.wait_for_deferred_work(peer),
            asyncio.to_thread(lambda: (cpu_s(others) - others_s) / (time.monotonic() - start_s)),
        )
        after = disk.written_bytes(self._directory)
        if not done.units:
            raise RuntimeError(f"all {done.failed} calls to {server.title} failed")
        bytes_ = None if written is None or after is None else after - written
        measured = TimedRun(done, used_s, bytes_, deferred, others_cores)
        print(
            f"  {workload:13} {peer:9} {done.per_s:8,.0f}/s, p50 {done.p50_ms:.2f} ms,"
            f" CPU of 1,000 {measured.cpu_s_per_1000:.3f} s, deferred {deferred.took_s:.1f} s"
            + (f", {done.failed} calls failed" if done.failed else ""),
            flush=True,
        )
        return measured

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
        await self._wait_until_idle(self.servers)
        pids = {peer: server.pids() for peer, server in self.servers.items()}
        self._idle_cores = await _sample_cores(pids, CALIBRATION_S)

    async def wait_for_deferred_work(self, peer: str) -> DeferredWork:
        idle_cores = self._idle_cores.get(peer, 0.0)
        work = await wait_for_deferred_work(self.servers[peer], idle_cores=idle_cores)
        if not work.finished:
            self.unfinished.add(peer)
        return work

    async def _wait_until_idle(self, peers: Collection[str]) -> None:
        """Wait for deferred work that belongs to no slice."""
        await asyncio.gather(*map(self.wait_for_deferred_work, peers))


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
    async with AsyncExitStack() as stack:
        for server in servers:
            start_s = time.monotonic()
            worker = Worker(server.name, server.python)
            stack.push_async_callback(server.stop)
            stack.push_async_callback(worker.stop)
            await worker.start()
            offered = {IDLE, *worker.workloads}.intersection(workloads)
            if not offered:
                await worker.stop()
                continue
            await server.start(make_directory(directory / server.name))
            await worker.open(server.address, Fill.for_workloads(offered, scale.large_mailbox))
            rotation.servers[server.name], rotation.workers[server.name] = server, worker
            print(f"{server.name} is ready: {time.monotonic() - start_s:.0f} s", flush=True)
        await rotation.calibrate()
        yield rotation
