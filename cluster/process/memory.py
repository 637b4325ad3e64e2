"""Sets the memory budget of a process, measures its resident size and returns freed memory."""

from __future__ import annotations

import asyncio
import ctypes
import gc
import math
import mmap
import os
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager

import structlog

from mailraft.cluster.process import cgroups
from mailraft.cluster.process.settings import ProcessSettings, WebSettings
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.mime.imap import envelope
from mailraft.wire.memory import FULL_SIZE_BYTES, MIB, MemoryBudget, process_budget

# These settings follow the budget unless they are set. The value is the smallest derived size.
SCALED_SETTINGS = {
    "block_cache_bytes": 0,
    "memtable_bytes": 16 * MIB,
    "page_cache_bytes": 0,
    "query_cache_bytes": 0,
    "cold_cache_bytes": 0,
    "imap_cache_bytes": 0,
    "pop3_cache_bytes": 0,
    "sieve_cache_bytes": 0,
}
ENVELOPE_FIELD_BYTES = 600
# With less memory, a single request of the maximum size may not fit.
RECOMMENDED_BYTES = 512 * MIB
RECOMMENDED_WEB_BYTES = 256 * MIB

MEASURE_INTERVAL_S = 0.05
# A fast network delivers a tenth of a small budget within the usual interval. After the process has
# grown by this much, the next measurement therefore follows sooner.
FAST_GROWTH_BYTES = 2 * MIB
GROWING_INTERVAL_S = 0.01
# Freed memory is returned once the process occupies this fraction of its budget: whenever it has
# grown by TRIM_GROWTH_RATIO of the budget, and otherwise at an interval.
TRIM_RATIO = 0.4
TRIM_GROWTH_RATIO = 0.05
TRIM_INTERVAL_S = 2.0
# A full garbage collection blocks the event loop, so it may take only this fraction of the time.
COLLECTION_TIME_RATIO = 0.01

# These are parameters of mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


log = structlog.get_logger(__name__)


def apply_memory_budget[Settings: ProcessSettings](
    settings: Settings, budget: MemoryBudget = process_budget
) -> Settings:
    """Set the limit of the budget, and return the settings with the sizes that follow from it."""
    container_bytes = cgroups.read_memory_limit()
    limit_bytes = settings.memory_budget_bytes
    if limit_bytes is None:
        limit_bytes = container_bytes
    budget.limit_bytes = limit_bytes or None
    _limit_envelope_cache(budget)
    if not limit_bytes:
        return settings
    log.info("running with a memory budget", memory_budget_bytes=limit_bytes)
    if container_bytes is not None and limit_bytes > container_bytes:
        log.warning("memory_budget_bytes exceeds the cgroup's limit", limit_bytes=container_bytes)
    is_web = isinstance(settings, WebSettings)
    recommended_bytes = RECOMMENDED_WEB_BYTES if is_web else RECOMMENDED_BYTES
    if limit_bytes < recommended_bytes:
        log.warning("the memory budget may be too small", recommended_bytes=recommended_bytes)
    names = SCALED_SETTINGS.keys() & type(settings).model_fields.keys()
    sizes = {
        name: budget.scale(getattr(settings, name), SCALED_SETTINGS[name])
        for name in names - settings.model_fields_set
    }
    scaled = settings.model_copy(update=sizes)
    cache_bytes = sum(getattr(scaled, name) for name in names)
    if cache_bytes > limit_bytes // 2:
        log.warning("the caches take more than half of the memory budget", cache_bytes=cache_bytes)
    return scaled


def _limit_envelope_cache(budget: MemoryBudget) -> None:
    """Put the cache of the MIME package under the budget, which that package cannot import."""
    entries_max = budget.scale(envelope.CACHED_FIELDS_MAX)
    envelope.resize_cache(entries_max)
    budget.register(
        "envelope_cache",
        envelope,
        lambda module: module.count_cached_fields() * ENVELOPE_FIELD_BYTES,
        entries_max * ENVELOPE_FIELD_BYTES,
    )


@asynccontextmanager
async def monitor_memory(budget: MemoryBudget = process_budget) -> AsyncIterator[None]:
    """Keep the budget informed of the resident size during the block, if it has a limit."""
    if budget.limit_bytes is None:
        yield
        return
    if budget.limit_bytes <= FULL_SIZE_BYTES:
        # By default, glibc raises these thresholds until each arena keeps up to 64 MiB.
        _call_allocator("mallopt", _M_MMAP_THRESHOLD, 2 * MIB)
        _call_allocator("mallopt", _M_TRIM_THRESHOLD, 4 * MIB)
    try:
        # The file stays open, because an overloaded process may have no free descriptor.
        descriptor = os.open("/proc/self/statm", os.O_RDONLY)
    except OSError as error:
        log.warning("cannot measure the memory of this process", reason=str(error))
        descriptor = None
    if descriptor is None:
        budget.update(0)
        yield
        return
    async with AsyncExitStack() as stack:
        stack.callback(os.close, descriptor)
        # The default executor is busy during an overload.
        thread = stack.enter_context(ThreadPoolExecutor(1, "malloc-trim"))
        reclaimer = MemoryReclaimer(
            budget.limit_bytes, lambda: thread.submit(_call_allocator, "malloc_trim", 0)
        )
        running = _start_monitor(budget, descriptor, reclaimer)
        stack.push_async_callback(asyncio.wait, [running])
        stack.callback(running.cancel)
        yield


def _start_monitor(
    budget: MemoryBudget, descriptor: int, reclaimer: MemoryReclaimer
) -> asyncio.Task[None]:
    # The commands import this module, and they work without the Prometheus client.
    from mailraft.common.process_tasks import start_task

    async def measure() -> bool:
        previous_bytes = budget.resident_bytes
        resident_pages = int(os.pread(descriptor, 256, 0).split()[1])
        budget.update(resident_pages * mmap.PAGESIZE)
        reclaimer.reclaim(budget, time.monotonic())
        return budget.resident_bytes - previous_bytes >= FAST_GROWTH_BYTES

    task = BackgroundTask(
        "memory",
        measure,
        interval_s=MEASURE_INTERVAL_S,
        on_failure=OnFailure.RETRY,
        first_delay_s=0,
        busy_interval_s=GROWING_INTERVAL_S,
        retry_s=1.0,
    )
    return start_task(task)


class MemoryReclaimer:
    """Decides when garbage is collected, and when malloc returns its free pages to the kernel."""

    def __init__(self, limit_bytes: int, start_trim: Callable[[], Future[None]]) -> None:
        self._limit_bytes = limit_bytes
        self._start_trim = start_trim
        self._trimming: Future[None] | None = None
        self._lowest_bytes = 0  # This is the lowest resident size since the last trim.
        self._next_trim_s = -math.inf
        self._next_collection_s = -math.inf

    def reclaim(self, budget: MemoryBudget, now_s: float) -> None:
        """Free unused memory if the last measurement calls for it."""
        resident_bytes = budget.resident_bytes
        self._lowest_bytes = min(self._lowest_bytes, resident_bytes)
        if resident_bytes < self._limit_bytes * TRIM_RATIO:
            return
        if self._trimming is not None and not self._trimming.done():
            return
        has_grown = resident_bytes - self._lowest_bytes > self._limit_bytes * TRIM_GROWTH_RATIO
        if not has_grown and now_s < self._next_trim_s:
            return
        if budget.headroom_bytes < 0 and now_s >= self._next_collection_s:
            # The traceback of a failed call can keep its request in a reference cycle.
            started_s = time.thread_time()
            gc.collect()
            duration_s = time.thread_time() - started_s
            self._next_collection_s = now_s + duration_s / COLLECTION_TIME_RATIO
        self._lowest_bytes = resident_bytes
        self._next_trim_s = now_s + TRIM_INTERVAL_S
        self._trimming = self._start_trim()


def _call_allocator(name: str, *arguments: int) -> None:
    """Call a function of glibc's malloc. Other C libraries do not have these functions."""
    function = getattr(ctypes.CDLL(None), name, None)
    if function is not None:
        function(*map(ctypes.c_long, arguments))
