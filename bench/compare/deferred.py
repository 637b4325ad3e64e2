"""Waits for the work that a system defers past its responses, such as compaction and indexing."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from bench.compare.interface import PeerServer
from bench.harness import MIB, cpu_s, dirtied_bytes

WINDOW_S = 0.2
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


async def wait_for_deferred_work(
    server: PeerServer, deadline_s: float = DEADLINE_S, *, idle_cores: float = 0.0
) -> DeferredWork:
    """Wait until the servers are idle and their search index is complete, and return the cost.

    `idle_cores` is what the servers use when they are idle, which is not part of the cost.
    """
    pids, until_s = server.pids(), time.monotonic() + deadline_s
    busy_s = used_s = 0.0
    while True:
        # Each window starts with a new sample, which excludes the cost of asking for the backlog.
        start_s, start_cpu_s, start_bytes = time.monotonic(), cpu_s(pids), dirtied_bytes(pids)
        await asyncio.sleep(WINDOW_S)
        window_s = time.monotonic() - start_s
        window_cpu_s = cpu_s(pids) - start_cpu_s - idle_cores * window_s
        used_s += window_cpu_s
        is_busy = (
            window_cpu_s > BUSY_CORES * window_s
            or dirtied_bytes(pids) - start_bytes > BUSY_BYTES_PER_S * window_s
        )
        busy_s += window_s if is_busy else 0.0
        # The index is asked because its work starts after a delay, and may be throttled.
        finished = not is_busy and not await server.has_backlog()
        if finished or time.monotonic() > until_s:
            return DeferredWork(busy_s, max(used_s, 0.0), finished)


async def require_idle(server: PeerServer, deadline_s: float = DEADLINE_S) -> None:
    """Wait for the deferred work of the servers, and raise TimeoutError if it does not finish."""
    if not (await wait_for_deferred_work(server, deadline_s)).finished:
        raise TimeoutError(f"{server.title} is still busy after {deadline_s:.0f} s")
