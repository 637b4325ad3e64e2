"""Finds the accounts of a replica that use the most storage, or the largest part of their quota.

Every delivery changes a usage, and few requests ask for this order, so there is no index for
deliveries to maintain. The accounts are read in small steps, and only one page is kept.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.query_index.sorted_names import SortedNames
from mailraft.v1 import account_pb2
from mailraft.wire.name_search import (
    FULLNESS_PER_PERCENT,
    USAGE_VALUE_MAX,
    compute_fullness,
    get_usage_sort_key,
)

STEP_NAMES_MAX: Final = 128


class UsageRanking:
    """The first `limit` accounts that match a query and follow the name `after`."""

    def __init__(self, query: account_pb2.UsageQuery, after: str, limit: int) -> None:
        self._query = query
        self._after_key = get_usage_sort_key(query.after_value, after) if after else None
        self._limit = limit
        self._sort_keys: list[tuple[int, str, str]] = []
        self._used_bytes = 0
        self._allocated_bytes = 0
        self._unlimited_accounts = 0

    @property
    def totals(self) -> account_pb2.UsageTotals:
        """The totals of all accounts that have been read so far."""
        return account_pb2.UsageTotals(
            used_bytes=min(self._used_bytes, USAGE_VALUE_MAX),
            allocated_bytes=min(self._allocated_bytes, USAGE_VALUE_MAX),
            unlimited_accounts=self._unlimited_accounts,
        )

    @property
    def names(self) -> list[str]:
        """The names that have been found so far, in order."""
        return [name for _, _, name in self._sort_keys]

    @property
    def values(self) -> list[int]:
        """The value by which each of the names is sorted."""
        return [-negated for negated, _, _ in self._sort_keys]

    def scan(self, view: View, lists: Iterable[SortedNames], folded_text: str) -> Iterator[None]:
        """Read the accounts whose names contain a text, and yield where the lists may change."""
        for names in lists:
            last = ""
            while batch := list(islice(names.search(folded_text, last), STEP_NAMES_MAX)):
                row_keys = [keys.account_record(account_key_prefix(each)) for each in batch]
                for name, stored in zip(batch, view.get_many(row_keys), strict=True):
                    if stored is not None:
                        self._add(name, record_pb2.AccountRecord.FromString(stored))
                last = batch[-1]
                yield

    def _add(self, name: str, record: record_pb2.AccountRecord) -> None:
        self._used_bytes += record.used_bytes
        self._allocated_bytes += max(record.quota_bytes, record.used_bytes)
        if not record.quota_bytes:
            self._unlimited_accounts += 1
        fullness = compute_fullness(
            record.used_bytes, record.quota_bytes, record.used_messages, record.quota_messages
        )
        if fullness < self._query.min_percent * FULLNESS_PER_PERCENT:
            return
        match self._query.order:
            case account_pb2.USAGE_ORDER_BYTES:
                value = record.used_bytes
            case account_pb2.USAGE_ORDER_FULLNESS:
                value = fullness
            case _:
                value = 0
        key = get_usage_sort_key(value, name)
        if self._after_key is None or key > self._after_key:
            insort(self._sort_keys, key)
            del self._sort_keys[self._limit :]
