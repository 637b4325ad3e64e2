"""The memory budget of this process, with which its caches and buffers register.

A cache has a fixed size, which `scale` derives from the budget. Work in progress reserves its
estimated memory in a pool. The reservations are added to the measured resident size, so that memory
that nothing accounts for also reduces the amount of work that is admitted.

Each pool has a guaranteed size. One kind of work therefore cannot starve another, and memory that
the allocator does not return cannot make an idle process refuse calls. Raft, probes and
administration reserve nothing, so they are never refused.

Only the thread of the event loop may use the pools.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakKeyDictionary, WeakSet

from mailraft.wire import errors

KIB: Final = 1024
MIB: Final = 1024 * KIB
# Caches grow with the budget between these two sizes. The first is for the program and its calls.
BASE_BYTES: Final = 256 * MIB
FULL_SIZE_BYTES: Final = 2048 * MIB
SCALE_MIN: Final = 1 / 16
# Above this fraction of the budget, a pool is limited to its guaranteed size.
HIGH_RATIO: Final = 0.85
# Above this fraction, a pool also admits only one reservation for each measurement.
CRITICAL_RATIO: Final = 0.95
RETRY_AFTER_MS: Final = 250


class _Consumer(NamedTuple):
    measure: Callable[[Any], float]
    capacity_bytes: int | None


class MemoryObserver(Protocol):
    """Something that reacts to each measurement of the resident size."""

    def on_measurement(self) -> None: ...


class MemoryBudget:
    """The limit on the memory of a process. Without a limit, it only collects the sizes."""

    def __init__(self) -> None:
        self.limit_bytes: int | None = None
        self.resident_bytes = 0
        self.reserved_bytes = 0
        self.headroom_bytes = math.inf  # This is the distance of the resident size from HIGH_RATIO.
        self.pools: dict[str, MemoryPool] = {}
        self.observers = WeakSet[MemoryObserver]()
        self._consumers: dict[str, WeakKeyDictionary[Any, _Consumer]] = defaultdict(
            WeakKeyDictionary
        )

    def scale(self, default: int, minimum: int = 0) -> int:
        """Return the bytes or the entries of a cache within this budget, at most its default."""
        if self.limit_bytes is None:
            return default
        ratio = (self.limit_bytes - BASE_BYTES) / (FULL_SIZE_BYTES - BASE_BYTES)
        scaled = int(default * max(ratio, SCALE_MIN))
        return min(default, max(scaled, minimum))

    def register[Owner](
        self,
        name: str,
        owner: Owner,
        measure: Callable[[Owner], float],
        capacity_bytes: int | None = None,
    ) -> None:
        """Report the size of a cache or a buffer for as long as its owner exists.

        `measure` receives the owner, because a reference of its own would keep the owner alive.
        """
        self._consumers[name][owner] = _Consumer(measure, capacity_bytes)

    def get_pool(self, name: str, guaranteed_bytes: int, margin_bytes: int = 0) -> MemoryPool:
        """Return the pool with this name, which the first call creates."""
        if name not in self.pools:
            self.pools[name] = MemoryPool(self, name, guaranteed_bytes, margin_bytes)
        return self.pools[name]

    def update(self, resident_bytes: int) -> None:
        """Record a measurement of the resident size, and admit the waiting work that now fits."""
        self.resident_bytes = resident_bytes
        self.headroom_bytes = (self.limit_bytes or math.inf) * HIGH_RATIO - resident_bytes
        for pool in self.pools.values():
            pool.on_measurement()
        for observer in list(self.observers):
            observer.on_measurement()

    def measure_usage(self) -> Counter[str]:
        """Return the bytes that each kind of cache, buffer and pool holds."""
        usage = Counter({name: pool.used_bytes for name, pool in self.pools.items()})
        for name, consumers in list(self._consumers.items()):
            for owner, consumer in list(consumers.items()):
                usage[name] += int(consumer.measure(owner))
        return usage

    def sum_capacities(self) -> Counter[str]:
        """Return the capacity in bytes of each kind of cache and buffer that has one."""
        capacities = Counter[str]()
        for name, consumers in list(self._consumers.items()):
            for consumer in list(consumers.values()):
                if consumer.capacity_bytes is not None:
                    capacities[name] += consumer.capacity_bytes
        return capacities


class MemoryPool:
    """The reservations of one kind of work.

    The pool exceeds `guaranteed_bytes` only if that leaves `margin_bytes` of the headroom unused.
    """

    def __init__(
        self, budget: MemoryBudget, name: str, guaranteed_bytes: int, margin_bytes: int
    ) -> None:
        self.used_bytes = 0
        self.rejections = 0
        self._budget = budget
        self._name = name
        self._guaranteed_bytes = guaranteed_bytes
        self._margin_bytes = margin_bytes
        self._has_admitted = False  # This refers to the time since the last measurement.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    def try_reserve(self, size_bytes: int) -> bool:
        """Reserve memory until `release`, or return False if there is not enough."""
        budget = self._budget
        needed_bytes = budget.reserved_bytes + size_bytes + self._margin_bytes
        if needed_bytes > budget.headroom_bytes and not self._is_guaranteed(size_bytes):
            return False
        self._has_admitted = True
        self.used_bytes += size_bytes
        budget.reserved_bytes += size_bytes
        return True

    def reserve(self, size_bytes: int) -> None:
        """Reserve memory until `release`, or raise OverloadedError."""
        if not self.try_reserve(size_bytes):
            raise self.reject()

    def reject(self) -> errors.OverloadedError:
        """Count a rejection, and return its error."""
        self.rejections += 1
        work = self._name.replace("_", " ")
        return errors.OverloadedError(
            f"the server has too little free memory for {work} (memory_budget_bytes); retry later",
            retry_after_ms=random.randint(RETRY_AFTER_MS, 2 * RETRY_AFTER_MS),
        )

    async def acquire(self, size_bytes: int) -> None:
        """Wait for memory in the order of arrival. The caller must limit the time."""
        if not self._waiters and self.try_reserve(size_bytes):
            return
        granted: asyncio.Future[None] = asyncio.Future()
        self._waiters.append((size_bytes, granted))
        try:
            await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                self._admit_waiters()
            else:
                self.release(size_bytes)
            raise

    def release(self, size_bytes: int) -> None:
        """Return all or a part of a reservation."""
        self.used_bytes -= size_bytes
        self._budget.reserved_bytes -= size_bytes
        if self._waiters:
            self._admit_waiters()

    @contextmanager
    def hold(self, size_bytes: int) -> Iterator[None]:
        """Reserve memory for the duration of the block, or raise OverloadedError."""
        self.reserve(size_bytes)
        try:
            yield
        finally:
            self.release(size_bytes)

    def on_measurement(self) -> None:
        """Admit the waiting work that fits after a new measurement of the resident size."""
        self._has_admitted = False
        self._admit_waiters()

    def _is_guaranteed(self, size_bytes: int) -> bool:
        if not size_bytes:
            return True
        resident_bytes = self._budget.resident_bytes
        critical_bytes = (self._budget.limit_bytes or math.inf) * CRITICAL_RATIO
        if self.used_bytes + size_bytes <= self._guaranteed_bytes:
            return resident_bytes <= critical_bytes or not self._has_admitted
        # Work above the guaranteed size runs alone, so that it can complete at all.
        return not self.used_bytes and resident_bytes + size_bytes <= critical_bytes

    def _admit_waiters(self) -> None:
        while self._waiters:
            size_bytes, granted = self._waiters[0]
            if not granted.cancelled():
                if not self.try_reserve(size_bytes):
                    return
                granted.set_result(None)
            self._waiters.popleft()


# The composition root sets the limit before it builds any component.
process_budget: Final = MemoryBudget()
