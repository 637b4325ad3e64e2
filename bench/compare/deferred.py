"""Waits for the work that a system defers past its responses, such as compaction and indexing."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from statistics import median

from bench.compare.interface import PeerServer
from bench.harness import MIB, list_descendants, sum_cpu_s, sum_dirtied_bytes

WINDOW_S = 0.05
# A system is asked for its backlog once it has been quiet for QUIET_S, and then every POLL_S.
QUIET_S, POLL_S = 0.2, 1.0
CALIBRATION_S, CALIBRATION_POLLS = 3.0, 5
# A system is busy in a window in which it exceeds either limit. One compacting thread does, and the
# heartbeats of an idle cluster do not.
BUSY_CORES = 0.5
BUSY_BYTES_PER_S = 4 * MIB
DEADLINE_S = 180.0


@dataclass(frozen=True, slots=True)
class DeferredWork:
    """For how long deferred work kept the servers busy, and its CPU time.

    It is not `finished` if the wait for it timed out.
    """

    took_s: float = 0.0
    cpu_s: float = 0.0
    finished: bool = True


@dataclass(frozen=True, slots=True)
class IdleCost:
    """The cores that idle servers use, and their CPU time for reporting the backlog once."""

    cores: float = 0.0
    poll_cpu_s: float = 0.0


async def measure_idle_cost(server: PeerServer) -> IdleCost:
    """Measure what idle servers use, so that it is not mistaken for deferred work."""
    pids = list(list_descendants(server.pids()))
    start_s, start_cpu_s = time.monotonic(), sum_cpu_s(pids)
    await asyncio.sleep(CALIBRATION_S)
    cores = (sum_cpu_s(pids) - start_cpu_s) / (time.monotonic() - start_s)
    polls_s = []
    for _ in range(CALIBRATION_POLLS):
        start_s, start_cpu_s = time.monotonic(), sum_cpu_s(pids)
        await server.has_backlog()
        await asyncio.sleep(WINDOW_S)
        polls_s.append(sum_cpu_s(pids) - start_cpu_s - cores * (time.monotonic() - start_s))
    return IdleCost(cores, median(polls_s))


async def wait_for_deferred_work(
    server: PeerServer,
    deadline_s: float = DEADLINE_S,
    *,
    idle: IdleCost | None = None,
    sample_s: float = WINDOW_S,
) -> DeferredWork:
    """Wait until the servers are idle and their search index is complete, and return the cost.

    A window counts in full if the servers keep writing or use at least one core. Any other window
    counts with its CPU time, so throttled work is charged, and waiting for a timer is not.
    """
    pids, idle = list(list_descendants(server.pids())), idle or IdleCost()
    now_s, total_cpu_s, total_bytes = time.monotonic(), sum_cpu_s(pids), sum_dirtied_bytes(pids)
    until_s, poll_at_s = now_s + deadline_s, now_s + QUIET_S
    busy_s = used_s = 0.0
    finished = was_writing = False
    while not finished and now_s <= until_s:
        # Each window begins with the last sample of the previous one, so no work falls between.
        start_s, start_cpu_s, start_bytes = now_s, total_cpu_s, total_bytes
        await asyncio.sleep(sample_s)
        if server.starts_processes:
            pids = list(list_descendants(server.pids()))
        now_s, total_cpu_s, total_bytes = time.monotonic(), sum_cpu_s(pids), sum_dirtied_bytes(pids)
        window_s = now_s - start_s
        # This may be negative, so that the fluctuations of idle servers cancel out.
        window_cpu_s = total_cpu_s - start_cpu_s - idle.cores * window_s
        is_writing = total_bytes - start_bytes > BUSY_BYTES_PER_S * window_s
        used_s += window_cpu_s
        # A process that exits during a sample is missing from it, and counts in its parent's next
        # sample. The same limit in both directions makes these two errors cancel out.
        computing_s = max(-window_s, min(window_cpu_s, window_s))
        # A single write, such as etcd's periodic commit, takes only a fraction of its window.
        busy_s += window_s if is_writing and was_writing else computing_s
        was_writing = is_writing
        if is_writing or window_cpu_s > BUSY_CORES * window_s:
            poll_at_s = now_s + QUIET_S
        elif now_s >= poll_at_s:
            # The index is asked because its work starts after a delay, and may be throttled.
            finished = not await server.has_backlog()
            poll_at_s = now_s + POLL_S
            total_cpu_s += idle.poll_cpu_s
    return DeferredWork(max(busy_s, 0.0), max(used_s, 0.0), finished)


async def require_idle(server: PeerServer, deadline_s: float = DEADLINE_S) -> None:
    """Wait for the deferred work of the servers, and raise TimeoutError if it does not finish."""
    if not (await wait_for_deferred_work(server, deadline_s)).finished:
        raise TimeoutError(f"{server.title} is still busy after {deadline_s:.0f} s")
