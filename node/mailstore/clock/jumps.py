"""Measures the age of mail without the jumps of the shard's clock.

A shard cannot tell an outage from a wall clock that was set forward. Its clock follows both, so
that it accepts writes at once, but neither counts towards the time for which mail is kept. A leader
advances the clock of an idle shard regularly, so every long gap between two commands is a jump.
"""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1 import clock_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules


class ClockJumps:
    """The jumps of one shard's clock up to the time `now_ms`."""

    def __init__(self, intervals: Sequence[clock_pb2.ClockJump], now_ms: int) -> None:
        self.intervals = intervals
        self.now_ms = now_ms

    @classmethod
    def read(cls, view: View, now_ms: int) -> ClockJumps:
        """Read the recorded jumps, and add the one that a command at `now_ms` would record."""
        history = read_history(view)
        if history is None:
            return cls((), now_ms)
        record_gap(history, read_clock_ms(view), now_ms)
        return cls(history.jumps, now_ms)

    def compute_end_ms(self, start_ms: int, duration_ms: int) -> int:
        """Return the time at which a period ends, unless the clock jumps again."""
        end_ms = start_ms + duration_ms
        for jump in self.intervals:
            first_ms = max(jump.from_ms, start_ms)
            if first_ms < min(jump.to_ms, end_ms):
                end_ms += jump.to_ms - first_ms
        return min(end_ms, rules.LATEST_MS)

    def has_elapsed(self, start_ms: int, duration_ms: int) -> bool:
        """Return whether a period has ended."""
        return self.compute_end_ms(start_ms, duration_ms) <= self.now_ms

    def compute_cutoff_ms(self, age_ms: int) -> int:
        """Return the latest time that is at least `age_ms` old."""
        cutoff_ms = self.now_ms - age_ms
        for jump in reversed(self.intervals):
            last_ms = min(jump.to_ms, self.now_ms)
            if last_ms > max(jump.from_ms, cutoff_ms):
                cutoff_ms -= last_ms - jump.from_ms
        return cutoff_ms


def read_clock_ms(view: View) -> int:
    """Return the value of a shard's clock, which is 0 before its first command."""
    return record_pb2.ClockRecord.FromString(view.get(keys.SHARD_CLOCK) or b"").clock_ms


def read_history(view: View) -> clock_pb2.ClockHistoryRecord | None:
    """Return a copy of the clock's history, or None if the shard does not record one yet."""
    stored = view.get(keys.CLOCK_HISTORY)
    return None if stored is None else clock_pb2.ClockHistoryRecord.FromString(stored)


def record_gap(history: clock_pb2.ClockHistoryRecord, from_ms: int, to_ms: int) -> None:
    """Record the interval between two commands if it is long enough to be a jump."""
    if to_ms - from_ms <= rules.CLOCK_JUMP_MS:
        return
    jumps = history.jumps
    jumps.add(from_ms=from_ms, to_ms=to_ms)
    if len(jumps) > rules.CLOCK_JUMPS_MAX:
        # Moving a jump up to the next one keeps the total, and makes no timestamp older.
        closest = min(range(len(jumps) - 1), key=lambda at: jumps[at + 1].from_ms - jumps[at].to_ms)
        jumps[closest + 1].from_ms -= jumps[closest].to_ms - jumps[closest].from_ms
        del jumps[closest]


def truncate(history: clock_pb2.ClockHistoryRecord, time_ms: int) -> None:
    """Remove the parts of the jumps that lie after a time."""
    while history.jumps and history.jumps[-1].from_ms >= time_ms:
        del history.jumps[-1]
    if history.jumps:
        history.jumps[-1].to_ms = min(history.jumps[-1].to_ms, time_ms)
