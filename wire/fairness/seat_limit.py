"""Finds the number of calls that can be in service without making each other wait.

A fixed number cannot be right. Eight calls saturate a small server, but leave a cluster with
distant replicas idle. As in CoDel (RFC 8289), the signal is therefore the smallest delay in a round
of calls. It rises only if all calls queue, and not because some are large or wait for a failed
shard.
"""

from __future__ import annotations

import math
from typing import Final

ROUND_MIN_S: Final = 0.05
# The shortest duration of a kind of call is forgotten after two of these periods, so that it
# follows a move of the leaders or a slower disk.
BASELINE_PERIOD_S: Final = 60.0
# If every seat is held by a call that is stuck, a further call must be let in to reveal that.
PROBE_MIN_S: Final = 0.05
PROBE_MAX_S: Final = 1.0


class Baseline:
    """The shortest recent duration of one kind of call, which is its duration without queueing."""

    __slots__ = ("_current_s", "_period_end_s", "duration_s")

    def __init__(self) -> None:
        self.duration_s = math.inf
        self._current_s = math.inf
        self._period_end_s = -math.inf

    def record(self, duration_s: float, now_s: float) -> None:
        if now_s >= self._period_end_s:
            self._period_end_s = now_s + BASELINE_PERIOD_S
            self.duration_s = self._current_s
            self._current_s = math.inf
        if duration_s < self._current_s:
            self._current_s = duration_s
            self.duration_s = min(self.duration_s, duration_s)


class SeatLimit:
    """A limit on the calls in service, which keeps their queueing delay near a target."""

    __slots__ = (
        "_completions",
        "_has_blocked",
        "_last_start_s",
        "_probe_s",
        "_round_start_s",
        "_seats_min",
        "_slack_s",
        "_target_s",
        "seats",
    )

    def __init__(self, seats_min: int, now_s: float) -> None:
        self.seats = seats_min
        self._seats_min = seats_min
        self._last_start_s = now_s
        self._probe_s = PROBE_MIN_S
        self._target_s = 0.0
        self._slack_s = -math.inf  # The least delayed call of the round stayed this far below it.
        self._begin_round(now_s)

    def has_capacity(self, running: int, now_s: float) -> bool:
        if running < self.seats:
            return True
        self._has_blocked = True
        return now_s - self._last_start_s >= self._probe_s

    def record_start(self, running: int, now_s: float) -> None:
        """Record the start of a call beside `running` others."""
        self._last_start_s = now_s
        if running >= self.seats:
            self._probe_s = min(2 * self._probe_s, PROBE_MAX_S)

    def record_end(
        self, running: int, started_s: float, now_s: float, delay_s: float, target_s: float
    ) -> None:
        """Record that one of `running` calls has ended, `delay_s` later than its baseline."""
        self._completions += 1
        if started_s < self._round_start_s:
            return  # Its delay is the result of an earlier limit.
        if target_s - delay_s > self._slack_s:
            self._slack_s = target_s - delay_s
            self._target_s = target_s
        if now_s - self._round_start_s >= ROUND_MIN_S:
            self._adjust(running, now_s)
            self._begin_round(now_s)

    def _adjust(self, running: int, now_s: float) -> None:
        if self._slack_s >= 0:
            self._probe_s = PROBE_MIN_S
            if not self._has_blocked:
                return
        # By Little's law, a delay corresponds to the calls that end within that time.
        rate = self._completions / (now_s - self._round_start_s)
        change = rate * self._slack_s
        if self._slack_s < 0:
            wanted = max(self._seats_min, running + math.floor(change))
            self.seats = min(self.seats, wanted)
            return
        in_use = max(running, self.seats)
        # The first calls of a round do not see the queue that the later ones cause, so the delay
        # shows a round late. With doubling, the calls in service would expire by then.
        change_max = in_use / 2
        if self._slack_s > self._target_s / 2:
            change = change_max  # The calls wait for the network, or are stuck.
        self.seats = in_use + math.ceil(min(change, change_max))

    def _begin_round(self, now_s: float) -> None:
        self._round_start_s = now_s
        self._completions = 0
        self._slack_s = -math.inf
        self._has_blocked = False
