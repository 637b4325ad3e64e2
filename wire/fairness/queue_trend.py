"""Tells a lasting overload from a burst of unread calls, before any has missed its deadline.

Waiting for the first missed deadlines is too late. Hundreds of calls then expire together, and
refusing those takes so long that the calls in service miss their deadlines too.
"""

from __future__ import annotations

import math
from typing import Final

# The length of a queue is noted once a call has waited for this fraction of its time.
LONG_WAIT_FRACTION: Final = 0.1
# A burst only shrinks from then on, and a fixed number of threads keeps the queue's length.
LASTING_GROWTH: Final = 1.25


class QueueTrend:
    """Compares the length of a queue with that at which its waits became long."""

    __slots__ = ("_noted_length",)

    def __init__(self) -> None:
        self._noted_length = math.inf

    def record_wait(self, wait_s: float, budget_s: float, length: int) -> None:
        """Record that a call with the time `budget_s` has left the queue after `wait_s`."""
        # A short wait does not end the observation, because mail is read in a queue of its own.
        if length <= self._noted_length / 2:
            is_long = wait_s > LONG_WAIT_FRACTION * budget_s
            self._noted_length = max(length, 1) if is_long else math.inf

    def is_growing(self, length: int) -> bool:
        """Return whether calls keep arriving faster than they are served."""
        return length > LASTING_GROWTH * self._noted_length
