"""Caches that are limited by a number of entries, and count towards the memory budget.

Each cache has a name for the metrics, and an estimate of the bytes of one entry with its key. A
cache that is limited in bytes registers with `process_budget` itself.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final

import cachetools

from mailraft.wire.memory import process_budget

# This suits an entry whose key and value are a few names and numbers.
SMALL_ENTRY_BYTES: Final = 400


class BudgetedLruCache[Key, Value](cachetools.LRUCache[Key, Value]):
    """A cache that evicts the least recently used entry, and shrinks with the memory budget.

    A cache whose entries cannot be computed again sets `entries_min` to its full size. With
    `count_entries`, one value counts as several entries.
    """

    __hash__ = object.__hash__  # The budget uses the cache as a key.

    def __init__(
        self,
        name: str,
        entries_max: int,
        entry_bytes: int = SMALL_ENTRY_BYTES,
        *,
        entries_min: int = 1,
        count_entries: Callable[[Value], int] | None = None,
    ) -> None:
        super().__init__(process_budget.scale(entries_max, entries_min), count_entries)
        _register(name, self, entry_bytes)


class BudgetedTtlCache[Key, Value](cachetools.TTLCache[Key, Value]):
    """A BudgetedLruCache whose entries also expire after a time."""

    __hash__ = object.__hash__

    def __init__(
        self,
        name: str,
        entries_max: int,
        ttl_s: float,
        entry_bytes: int = SMALL_ENTRY_BYTES,
        *,
        entries_min: int = 1,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(process_budget.scale(entries_max, entries_min), ttl_s, now)
        _register(name, self, entry_bytes)


def _register(name: str, cache: cachetools.Cache[Any, Any], entry_bytes: int) -> None:
    # Another thread may read the metrics, and the property of a TTLCache removes expired entries.
    read_size = vars(cachetools.Cache)["currsize"].fget
    capacity_bytes = int(cache.maxsize) * entry_bytes
    process_budget.register(name, cache, lambda each: read_size(each) * entry_bytes, capacity_bytes)
