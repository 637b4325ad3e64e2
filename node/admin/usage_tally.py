"""Finds where the bytes or writes of a shard divide evenly, and which account has most of them."""

from __future__ import annotations

import itertools
from collections import Counter

from mailraft.internal.v1.control_pb2 import UsageDistribution


class UsageTally:
    """Adds up an amount by slot. Each account must be added only once."""

    def __init__(self) -> None:
        self.total = 0
        self._by_slot: Counter[int] = Counter()
        self._top = (0, "")

    def add(self, slot: int, account_id: str, amount: int) -> None:
        if amount:
            self.total += amount
            self._by_slot[slot] += amount
            self._top = max(self._top, (amount, account_id))

    def summarize(self) -> UsageDistribution:
        summary, below, best_difference = UsageDistribution(), 0, self.total
        for slot, following in itertools.pairwise(sorted(self._by_slot)):
            below += self._by_slot[slot]
            difference = abs(self.total - 2 * below)
            if difference >= best_difference:
                break
            # The unused slots in between are shared, because new accounts will fill them.
            summary.median_slot, best_difference = (slot + following + 1) // 2, difference
        amount, account_id = self._top
        if 2 * amount > self.total:
            summary.top_account_id, summary.top_ratio = account_id, amount / self.total
        return summary
