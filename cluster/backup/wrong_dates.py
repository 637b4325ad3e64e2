"""Finds the periods in which a shard's commands were dated by a wrong clock.

A jump forward alone may be an outage or an idle period. A jump back proves an error: either the
clock was ahead since an earlier jump forward, or it was behind until a later one. The true times of
the commands between the two jumps are unknown, so no moment of that period can be restored.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

from mailraft.cluster.backup.format.clock_runs import JUMP_MS, ClockRun, join_runs, list_runs
from mailraft.cluster.backup.format.segment_name import parse_link
from mailraft.internal.v1 import backup_service_pb2 as pb

WRONG_CLOCK = "the clocks of the nodes were wrong"


@dataclass(frozen=True, slots=True)
class WrongDatePeriod:
    """The true times, excluding both ends, between which a clock was wrong."""

    from_ms: int
    until_ms: int
    first_index: int  # This is the first entry that may have a wrong date.

    def affects(self, at_ms: int, applied_index: int) -> bool:
        """Return whether a replay to `at_ms` may have ended at the wrong entry."""
        # The commands of a clock that was behind seem to precede the period.
        has_entered = at_ms > self.from_ms or applied_index >= self.first_index
        return has_entered and at_ms < self.until_ms


@dataclass(frozen=True, slots=True)
class _Jump:
    before: ClockRun
    after: ClockRun

    @property
    def size_ms(self) -> int:
        return self.after.first_ms - self.before.last_ms


class WrongDateSurvey:
    """Collects, in any order, the segments on both sides of each break in an archive."""

    def __init__(self) -> None:
        self._runs: dict[str, dict[int, list[ClockRun]]] = {}  # By segment and shard.
        self._position_ms: dict[tuple[str, int], int] = {}
        self._parents: dict[int, int] = {}

    def add(self, name: str, segment: pb.LogSegment) -> None:
        self._runs[name] = {each.group: list_runs(each) for each in segment.shards}
        for shard in segment.shards:
            self._position_ms[name, shard.group] = shard.time_ms
            if shard.HasField("origin"):
                self._parents[shard.group] = shard.origin.parent_shard

    def list_periods(self, group: int) -> list[WrongDatePeriod]:
        """Return the periods of a shard, including those of its ancestors before a split."""
        runs = self._collect_runs(group)
        # A wrong time has done no harm if no entry was written meanwhile.
        used = [each for each in runs[1:] if each.first_index <= each.last_index]
        jumps = [_Jump(*pair) for pair in pairwise(join_runs(runs[:1] + used))]
        periods = [_surround(each) for each in jumps if abs(each.size_ms) <= JUMP_MS]
        jumps = [each for each in jumps if abs(each.size_ms) > JUMP_MS]
        for number in reversed(range(len(jumps))):
            if jumps[number].size_ms < 0:
                explained = {each.first_index for each in periods}
                later = _take_forward(jumps[number + 1 :])
                later = [each for each in later if each.after.first_index not in explained]
                earlier = _take_forward(jumps[:number][::-1])
                periods += _explain(jumps[number], earlier, later)
        return [each for each in periods if each.from_ms < each.until_ms]

    def _collect_runs(self, group: int) -> list[ClockRun]:
        runs: list[ClockRun] = []
        position_ms = 0
        for name, shards in sorted(self._runs.items()):
            owner = group
            while owner not in shards and owner in self._parents:
                owner = self._parents[owner]
            added = [replace(each) for each in shards.get(owner, ())]
            previous_ms = position_ms
            position_ms = self._position_ms.get((name, owner), 0)
            if position_ms == previous_ms:  # An unchanged position says nothing about the clock.
                added = [each for each in added if each.first_index <= each.last_index]
            link = parse_link(name)
            is_continuous = link is not None and link.is_continuous
            # The time in between has passed in segments that were not read.
            if is_continuous and runs and added and added[0].first_ms >= runs[-1].last_ms:
                runs[-1].extend(added.pop(0))
            runs += added
        return join_runs(runs)


def _surround(back: _Jump) -> WrongDatePeriod:
    """Return the times around a small jump back, whose counterpart looks like an idle period."""
    margin_ms = -back.size_ms
    from_ms = back.after.first_ms - margin_ms
    return WrongDatePeriod(from_ms, back.before.last_ms + margin_ms, back.after.first_index)


def _take_forward(jumps: list[_Jump]) -> list[_Jump]:
    return list(takewhile(lambda each: each.size_ms > 0, jumps))


def _explain(back: _Jump, earlier: list[_Jump], later: list[_Jump]) -> Iterator[WrongDatePeriod]:
    """Yield the periods that a jump back puts in doubt, given the jumps forward, nearest first."""
    start, start_excess_ms = _find_counterpart(back, earlier)
    end, end_excess_ms = _find_counterpart(back, later)
    was_behind = end_excess_ms < start_excess_ms
    rewind_ms = max(each.after.rewind_ms for each in (back, *later))
    if end is not None and was_behind:
        from_ms = rewind_ms or back.before.last_ms
        yield WrongDatePeriod(from_ms, end.after.first_ms, back.after.first_index)
    if start is not None and (rewind_ms or not was_behind):
        # The shard's own clock stays ahead until it is rewound, or until that time has come.
        until_ms = rewind_ms or back.before.last_ms
        yield WrongDatePeriod(start.before.last_ms, until_ms, start.after.first_index)
    elif rewind_ms:  # The clock may have been ahead since before the first segment.
        yield WrongDatePeriod(0, rewind_ms, 0)


def _find_counterpart(back: _Jump, jumps: list[_Jump]) -> tuple[_Jump | None, float]:
    """Return the jump that best offsets `back`, alone or with all nearer ones, and the excess."""
    best: _Jump | None = None
    best_excess_ms = math.inf
    total_ms = 0
    for jump in jumps:
        total_ms += jump.size_ms
        for size_ms in (jump.size_ms, total_ms):
            excess_ms = size_ms + back.size_ms
            if excess_ms >= -JUMP_MS and abs(excess_ms) < best_excess_ms:
                best = jump
                best_excess_ms = abs(excess_ms)
    return best, best_excess_ms
