"""Divides a scarce resource of a process among accounts, so that no account can take all of it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

from mailraft.common.current_account import current_account

__all__ = ["AccountShares", "current_account"]


class AccountShares:
    """Counts the units of a resource, such as slots or bytes, that each account holds.

    An account gets more only while it holds fewer units than are free. One account can therefore
    take half of the capacity, the next one half of the rest, and so on.
    """

    def __init__(self) -> None:
        self.total = 0
        self._held = Counter[Hashable]()

    def may_take(self, account: Hashable, capacity: int) -> bool:
        """Return whether an account may take more of a resource that has this capacity."""
        return self._held[account] < capacity - self.total

    def take(self, account: Hashable, units: int = 1) -> None:
        """Count units as held by an account until `release`."""
        self._held[account] += units
        self.total += units

    def release(self, account: Hashable, units: int = 1) -> None:
        self._held[account] -= units
        self.total -= units
        if not self._held[account]:
            del self._held[account]

    @contextmanager
    def hold(self, account: Hashable, units: int = 1) -> Iterator[None]:
        """Count units as held by an account for the duration of the block."""
        self.take(account, units)
        try:
            yield
        finally:
            self.release(account, units)
