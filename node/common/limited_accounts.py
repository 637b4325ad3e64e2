"""Remembers the accounts that have reached their sending limit, for the controller's alarm."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from mailraft.wire.caches import BudgetedTtlCache

ACCOUNTS_MAX: Final = 20  # Every status report of a node carries these names.
ALARM_DURATION_S: Final = 3_600.0


class LimitedAccounts:
    """The accounts that gateways have most recently reported to one node."""

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._accounts: BudgetedTtlCache[str, None] = BudgetedTtlCache(
            "limited_accounts", ACCOUNTS_MAX, ALARM_DURATION_S, entries_min=ACCOUNTS_MAX, now=now_s
        )

    def add(self, account_id: str) -> None:
        """Start or prolong the alarm for an account."""
        self._accounts[account_id] = None

    def list_current(self) -> list[str]:
        """Return the accounts whose alarm has not ended."""
        return list(self._accounts)
