"""Simulates a shortage of memory for the servers in the test's own process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from mailraft.wire.memory import KIB, MIB, process_budget


@contextmanager
def limit_memory(*full_pools: str) -> Iterator[None]:
    """Leave each pool only its guaranteed size during the block, and fill the named pools."""
    with ExitStack() as stack:
        stack.callback(process_budget.update, 0)
        stack.callback(setattr, process_budget, "limit_bytes", process_budget.limit_bytes)
        process_budget.limit_bytes = 1000 * MIB
        process_budget.update(860 * MIB)
        for name in full_pools:
            pool = process_budget.pools[name]
            for size_bytes in (256 * KIB, KIB):
                while pool.try_reserve(size_bytes):
                    stack.callback(pool.release, size_bytes)
        yield
