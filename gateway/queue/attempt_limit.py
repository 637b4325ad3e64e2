"""Adapts the number of concurrent attempts for one kind of entry to its backlog.

An attempt mostly waits for the store, so a fixed number of them falls behind the accepted mail once
the store is busy. As in Postfix's scheduler, each success raises the limit by one. It falls again
when further attempts would only wait, because claimed mail can no longer be cancelled.
"""

from __future__ import annotations

import asyncio

from mailraft.gateway.queue.handler import QueuePolicy
from mailraft.wire.memory import process_budget


class AttemptLimit:
    """Counts the attempts in progress. `value` stays within the limits of the policy."""

    def __init__(self, policy: QueuePolicy) -> None:
        self.value = policy.concurrency
        self._minimum = policy.concurrency
        scaled = process_budget.scale(policy.concurrency_max)
        self._maximum = max(scaled, policy.concurrency)
        self._active = 0
        self._has_changed = asyncio.Event()

    @property
    def is_reached(self) -> bool:
        """Whether a further attempt has to wait."""
        return self._active >= self.value

    async def wait(self) -> None:
        """Wait until a further attempt may start."""
        while self.is_reached:
            self._has_changed.clear()
            await self._has_changed.wait()

    def acquire(self) -> None:
        """Count an attempt until `release`."""
        self._active += 1

    def release(self) -> None:
        """Stop counting an attempt."""
        self._active -= 1
        self._has_changed.set()

    def increase(self) -> None:
        """Allow one more attempt, up to the maximum."""
        self.value = min(self.value + 1, self._maximum)
        self._has_changed.set()

    def decrease(self) -> None:
        """Allow one attempt less, down to the minimum."""
        self.value = max(self.value - 1, self._minimum)

    def reset(self) -> None:
        """Return to the minimum at once."""
        self.value = self._minimum
