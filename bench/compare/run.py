"""Compare mailraft with etcd, PostgreSQL, NATS and Dovecot.

All servers run throughout, and each workload is measured on the peers in rotation. Partial results
are written to build/compare.md. A full run also updates docs/figures.md.
"""

from __future__ import annotations

import argparse
import asyncio
import resource
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from bench.compare import disk, report, standalone
from bench.compare.daemon import make_directory
from bench.compare.dovecot import DovecotServer
from bench.compare.etcd import EtcdServer
from bench.compare.interface import PeerServer
from bench.compare.mailraft_peer import MailraftServer
from bench.compare.nats_jetstream import NatsServer
from bench.compare.other_tree import OtherTree
from bench.compare.postgres import PostgresServer
from bench.compare.results import QUICK, ComparisonScale, Results, SampleTable, TimedRun
from bench.compare.rows import MAILRAFT, ROWS, ComparisonRow
from bench.compare.worker import Worker
from bench.harness import cpu_s

WARM_UP_S = 1.0
# No measurement starts later than this, so that the run ends within 45 minutes.
START_BEFORE_S = 1_680.0
VERSION_DEADLINE_S = 10.0


def servers() -> list[PeerServer]:
    """Return the servers of all peers, starting with mailraft."""
    return [MailraftServer(), EtcdServer(), PostgresServer(), NatsServer(), DovecotServer()]


class ComparisonRun:
    """One comparison run, which reports its results to a callback after each measurement."""

    def __init__(
        self,
        directory: Path,
        peers: Sequence[PeerServer],
        rows: Sequence[ComparisonRow],
        scale: ComparisonScale,
        on_progress: Callable[[Results], None],
    ) -> None:
        self._directory, self._scale, self._on_progress = directory, scale, on_progress
        self._servers = {server.name: server for server in peers}
        self._rows = {row.name: row for row in rows}
        self._workers: dict[str, Worker] = {}
        self.results = Results(scale)
        self._start_s = time.monotonic()

    async def measure_all(self) -> Results:
        """Measure all rows. A failed measurement is recorded and does not stop the others."""
        async with AsyncExitStack() as stack:
            await self._start(stack)
            # Failover is measured first, because etcd restarts slowly once it holds gigabytes.
            await self._measure_standalone("failover")
            workloads = dict.fromkeys(row.work for row in self._rows.values() if row.work)
            for name in workloads:
                await self._part(name, partial(self._slices, name))
            await self._measure_standalone("router", "tls")
        if "device" in self._rows:
            await self._part("device", self._device)
        if {"size", "restart"} & self._rows.keys():
            directory = make_directory(self._directory / "stored")
            await self._part("stored", lambda: standalone.measure_storage(directory, self._scale))
        return self.results

    async def _part(self, name: str, measure: Callable[[], Awaitable[SampleTable]]) -> None:
        print(f"{name}, at {time.monotonic() - self._start_s:.0f} s", flush=True)
        try:
            if time.monotonic() > self._start_s + START_BEFORE_S:
                raise TimeoutError("the time limit of the run was reached")
            self.results.samples.update(await measure())
        except Exception as error:  # noqa: BLE001  # The other rows are still useful.
            traceback.print_exc()
            self.results.failed[name] = f"{type(error).__name__}: {error}"
        self._on_progress(self.results)

    async def _start(self, stack: AsyncExitStack) -> None:
        for name, server in self._servers.items():
            start_s = time.monotonic()
            stack.push_async_callback(server.stop)
            await server.start(make_directory(self._directory / name))
            worker = self._workers[name] = Worker(name)
            stack.push_async_callback(worker.stop)
            large = self._scale.large_mailbox if "page" in self._rows else 0
            await worker.start(server.address, large)
            version = await asyncio.to_thread(_version, server.version_command)
            self.results.peers[name] = f"{server.title} ({version})" if version else server.title
            print(f"{name} is running and filled: {time.monotonic() - start_s:.0f} s", flush=True)

    async def _slices(self, name: str) -> SampleTable:
        """Measure a workload on every peer in each round, rotating the first peer."""
        peers = [peer for peer in self._servers if name in self._workers[peer].workloads]
        for peer in peers:
            await self._workers[peer].run(name, min(WARM_UP_S, self._scale.slice_s))
        measurements = self.results.slices.setdefault(name, {})
        for number in range(self._scale.rounds):
            first = number % len(peers)
            for peer in (*peers[first:], *peers[:first]):
                measurements.setdefault(peer, []).append(await self._slice(name, peer))
        figures: SampleTable = {}
        for row in self._rows.values():
            if row.work == name and row.figure is not None:
                figures[row.name] = {
                    peer: [row.figure(each) for each in slices]
                    for peer, slices in measurements.items()
                }
        return figures

    async def _slice(self, name: str, peer: str) -> TimedRun:
        pids = self._servers[peer].pids()
        written, used_s = disk.written_bytes(self._directory), cpu_s(pids)
        done = await self._workers[peer].run(name, self._scale.slice_s)
        after = disk.written_bytes(self._directory)
        used_s = cpu_s(pids) - used_s
        bytes_ = None if written is None or after is None else after - written
        measured = TimedRun(done, used_s, bytes_)
        print(
            f"  {name:12} {peer:9} {done.per_s:8,.0f}/s, p50 {done.p50_ms:.2f} ms,"
            f" CPU of 1,000 {measured.cpu_s_per_1000:.3f} s"
            + (f", {done.failed} calls failed" if done.failed else ""),
            flush=True,
        )
        return measured

    async def _measure_standalone(self, *parts: str) -> None:
        """Run the named measurements that have their own procedure and need running peers."""
        mailraft_server, etcd = self._servers[MAILRAFT], self._servers.get("etcd")
        assert isinstance(mailraft_server, MailraftServer)
        assert etcd is None or isinstance(etcd, EtcdServer)
        scale, directory, workers = self._scale, self._directory, self._workers
        measures: dict[str, Callable[[], Awaitable[SampleTable]]] = {
            "failover": lambda: standalone.measure_failovers(mailraft_server, etcd, scale),
            "router": lambda: standalone.measure_router(mailraft_server, scale),
            "tls": lambda: standalone.measure_tls(workers[MAILRAFT], directory, scale),
        }
        for name in parts:
            if any(row.startswith(name) for row in self._rows):  # "tls" selects tls1 and tls128.
                await self._part(name, measures[name])

    async def _device(self) -> SampleTable:
        """Measure the disk writes of each peer while it is empty and no other peer runs."""
        measurements: dict[str, list[float]] = {}
        for name, known in self._servers.items():
            if "bulk" not in self._workers[name].workloads or isinstance(known, OtherTree):
                continue
            server = type(known)()
            async with standalone.run_server(server, self._directory / f"{name}-alone") as worker:
                measurements[name] = await standalone.measure_disk_writes(
                    server, worker, self._directory, self._scale
                )
        return {"device": measurements}


def _version(command: Sequence[str]) -> str:
    """Run a version command and return the first line of its output."""
    if not command:
        return ""
    process = subprocess.run(
        command, capture_output=True, text=True, timeout=VERSION_DEADLINE_S, check=False
    )
    return next(iter(process.stdout.splitlines()), "").strip()


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="bench compare", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run a reduced comparison (5 minutes)")
    parser.add_argument("--only", default="", help="comma-separated peers besides mailraft")
    parser.add_argument("--rows", default="", help=", ".join(row.name for row in ROWS))
    parser.add_argument(
        "--against", type=Path, help="compare with another mailraft checkout instead of the peers"
    )
    parser.add_argument("--dir", type=Path, default=None, help="data directory for the servers")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    """Run the comparison, and return 1 if a row could not be measured."""
    parsed = parse_arguments(arguments)
    only, chosen = (set(filter(None, each.split(","))) for each in (parsed.only, parsed.rows))
    known = servers()
    unknown = chosen - {row.name for row in ROWS} | only - {each.name for each in known}
    if unknown:
        print(f"unknown row or peer: {', '.join(sorted(unknown))}", file=sys.stderr)
        return 2
    if parsed.against:
        known = [known[0], OtherTree(parsed.against)]
    elif only:
        known = [each for each in known if each.name in {MAILRAFT, *only}]
    for server in known:
        if missing := server.missing():
            print(f"skipped {server.title}, which requires {missing} (make compare-deps)")
    peers = [server for server in known if not server.missing()]
    rows = [row for row in ROWS if not chosen or row.name in chosen]
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with tempfile.TemporaryDirectory(prefix="mailraft-compare-", dir=parsed.dir) as directory:
        Path(directory).chmod(0o711)
        data, scale = (
            make_directory(Path(directory) / "data"),
            QUICK if parsed.quick else ComparisonScale(),
        )
        run = ComparisonRun(
            data, peers, rows, scale, lambda measurements: report.save(rows, measurements)
        )
        results = asyncio.run(run.measure_all())
    print("\n".join(report.ratios(rows, results.samples)) or report.markdown(rows, results))
    if not (parsed.quick or chosen or only or parsed.against):
        report.publish(rows, results)
    return 1 if results.failed else 0
