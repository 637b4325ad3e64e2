"""Spreads the elections and rejoin queries of many groups over time.

If a thousand groups start their rounds at once, each round takes longer than its timeout, and none
of them ever completes. A delayed round is as safe as a late timer.
"""

from __future__ import annotations

import math

# The time that a node allows for each round. Rounds that total BURST_S start without a delay.
ELECTION_S, REJOIN_QUERY_S = 0.004, 0.001
BURST_S = 0.25
_TURN_VALID_S = 1.0  # A turn that is not used within this time was no longer needed.


class RoundQueue:
    """Assigns start times to the rounds of all groups on a node, in the order of their requests."""

    def __init__(self) -> None:
        self._busy_until_s = -math.inf

    def reserve(self, now: float, duration_s: float) -> float:
        self._busy_until_s = max(self._busy_until_s, now) + duration_s
        return max(now, self._busy_until_s - BURST_S)


class RoundTurn:
    """The place of one group in the queue."""

    def __init__(self, queue: RoundQueue, duration_s: float) -> None:
        self._queue, self._duration_s = queue, duration_s
        self._start_s = -math.inf

    def request(self, now: float) -> float:
        """Return 0 if a round may start now, or else the time to wait before the next request."""
        if now > self._start_s + _TURN_VALID_S:
            self._start_s = self._queue.reserve(now, self._duration_s)
        if now < self._start_s:
            return self._start_s - now
        self._start_s = -math.inf
        return 0.0
