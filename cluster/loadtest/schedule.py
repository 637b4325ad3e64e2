"""The schedule of an open-loop test, whose offered rate does not depend on the responses."""

from __future__ import annotations

import math


class RequestSchedule:
    """Hands out evenly spaced start times, and drops those that are more than `delay_max_s` old."""

    def __init__(self, rate: float, delay_max_s: float) -> None:
        self._rate = rate
        self._delay_max_s = delay_max_s
        self._start_s = 0.0
        self._taken = 0
        self.dropped = 0
        self.backlog = 0

    def start(self, now_s: float) -> None:
        self._start_s = now_s
        self._taken = 0

    def take(self, now_s: float) -> float:
        """Return the time of the next request, which may be in the past."""
        self.dropped += self._skip_until(now_s - self._delay_max_s)
        scheduled_s = self._start_s + self._taken / self._rate
        self._taken += 1
        return scheduled_s

    def stop(self, now_s: float) -> None:
        """Count the requests that were due, but still waited for a user."""
        self.dropped += self._skip_until(now_s - self._delay_max_s)
        self.backlog += self._skip_until(now_s)

    def _skip_until(self, time_s: float) -> int:
        due = math.ceil((time_s - self._start_s) * self._rate)
        skipped = max(due - self._taken, 0)
        self._taken += skipped
        return skipped
