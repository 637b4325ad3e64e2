"""What the measurements share: a cluster, tasks that call for some seconds, and what that took."""

from __future__ import annotations

import asyncio
import math
import resource
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil  # type: ignore[import-untyped]

from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions

MIB = 1024 * 1024
READY_DEADLINE_S = 120.0
FAILED_MAX = 10_000
FAILED_PAUSE_S = 0.01

Errors = tuple[type[Exception], ...]


@asynccontextmanager
async def local_cluster(
    nodes: int = 3, shards: int = 3, *, gateway: bool = False
) -> AsyncIterator[LocalCluster]:
    """Real processes with TLS and fsync, as in production, in a temporary folder; ready."""
    with tempfile.TemporaryDirectory(prefix="mailraft-bench-") as folder:
        options = LocalOptions(nodes, shards, imap_port=0 if gateway else None)
        async with LocalCluster(Path(folder) / "cluster", options) as cluster:
            await cluster.wait_ready(READY_DEADLINE_S)
            yield cluster


@dataclass(frozen=True, slots=True)
class Work:
    """What `tasks` tasks do, each one call after the other.

    call: given the number of the task; answers how many units it did (mails, mostly).
    """

    tasks: int
    call: Callable[[int], Awaitable[int]]


@dataclass(frozen=True, slots=True)
class Done:
    """What the client saw of some seconds of a work."""

    units: int
    took_s: float
    p50_ms: float  # of a call
    p99_ms: float
    client_cpu_s: float
    failed: int  # calls

    @property
    def per_s(self) -> float:
        return self.units / self.took_s


async def run(work: Work, seconds: float, errors: Errors = ()) -> Done:
    """Each task calls until the time is over; the last calls are waited for and counted."""
    took_s: list[float] = []
    units = failed = 0
    began_s, began_cpu_s = time.perf_counter(), _own_cpu_s()
    end_s = began_s + seconds

    async def task(number: int) -> None:
        nonlocal units, failed
        while (call_s := time.perf_counter()) < end_s:
            try:
                done = await work.call(number)  # apart from the sum: others add to it meanwhile
            except errors:
                failed += 1
                continue
            units += done
            took_s.append(time.perf_counter() - call_s)

    async with asyncio.TaskGroup() as group:
        for number in range(work.tasks):
            group.create_task(task(number))
    all_s = time.perf_counter() - began_s
    used_s = _own_cpu_s() - began_cpu_s
    p50_ms, p99_ms = (1000 * percentile(took_s, share) for share in (0.5, 0.99))
    return Done(units, all_s, p50_ms, p99_ms, used_s, failed)


async def run_units(work: Work, units: int, errors: Errors = ()) -> int:
    """The same until at least so many units are done; answers how many.

    A call that fails is tried again, up to FAILED_MAX of them in all: then its error is raised.
    """
    done = failed = 0

    async def task(number: int) -> None:
        nonlocal done, failed
        while done < units:
            try:
                more = await work.call(number)
            except errors:
                failed += 1
                if failed > FAILED_MAX:
                    raise
                await asyncio.sleep(FAILED_PAUSE_S)
                continue
            done += more

    async with asyncio.TaskGroup() as group:
        for number in range(work.tasks):
            group.create_task(task(number))
    return done


def percentile(values: Sequence[float], share: float) -> float:
    """The smallest value that at least this share of all do not pass; 0 of none."""
    return sorted(values)[max(0, math.ceil(share * len(values)) - 1)] if values else 0.0


def cpu_s(pids: Iterable[int]) -> float:
    """User and system time of these processes and all their descendants, ended ones too."""
    used = 0.0
    for pid in pids:
        try:
            processes = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
        except psutil.NoSuchProcess:
            continue
        for process in processes:
            try:
                times = process.cpu_times()
            except psutil.NoSuchProcess:
                continue
            used += times.user + times.system + times.children_user + times.children_system
    return used


def memory_mib(pid: int) -> float:
    """Resident."""
    return float(psutil.Process(pid).memory_info().rss / MIB)


def _own_cpu_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime
