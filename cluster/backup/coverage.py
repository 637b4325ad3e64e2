"""Computes the times to which each shard can be restored, and the gaps between them.

A time counts only if the whole shard can be restored. Within a gap that a damaged chunk has
caused, the accounts that do not need that chunk can still be restored.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass, field, replace
from functools import reduce

from mailraft.cluster.backup.format.clock_runs import JUMP_MS
from mailraft.cluster.backup.format.history import HistoryPosition
from mailraft.cluster.backup.inventory import StoreInventory
from mailraft.cluster.backup.log_survey import LogSpan, LogSurvey, SplitPoint
from mailraft.cluster.backup.time_format import format_time
from mailraft.cluster.backup.wrong_dates import WRONG_CLOCK, WrongDatePeriod

NOT_ARCHIVED = "the log was not archived, or has been pruned"
FORCED_RECOVERY = "the shard had a forced recovery"


@dataclass(slots=True)
class TimeRange:
    """A period, including both ends, to each moment of which a restore is possible."""

    from_ms: int
    until_ms: int


@dataclass(slots=True)
class CoverageGap:
    """A period to which a shard cannot be restored."""

    from_ms: int
    until_ms: int | None  # This is None if even the latest state cannot be restored.
    cause: str
    is_damage: bool  # A missing or damaged file has caused the gap.

    @property
    def is_problem(self) -> bool:
        return self.is_damage or self.until_ms is None

    def absorb(self, later: CoverageGap) -> bool:
        """Extend this gap by an overlapping one with the same cause, or else return False."""
        if later.cause != self.cause:
            return False
        if self.until_ms is None or later.until_ms is None:
            return self.until_ms == later.until_ms
        if later.from_ms > self.until_ms:
            return False
        self.until_ms = max(self.until_ms, later.until_ms)
        return True

    def describe(self) -> str:
        end = "the latest state" if self.until_ms is None else format_time(self.until_ms)
        return f"from {format_time(self.from_ms)} to {end}: {self.cause}"


@dataclass(slots=True)
class ShardCoverage:
    """The restorable times and the gaps of one shard, and of its ancestors before a split."""

    shard: int
    ranges: list[TimeRange] = field(default_factory=list)
    gaps: list[CoverageGap] = field(default_factory=list)


@dataclass(slots=True)
class StoreCoverage:
    """The times to which all shards of a cluster can be restored, and the details of each."""

    ranges: list[TimeRange] = field(default_factory=list)
    shards: list[ShardCoverage] = field(default_factory=list)

    def list_problems(self, known_causes: Container[str] = ()) -> list[str]:
        """Describe each gap that damage has caused, or that includes the latest state."""
        return [
            f"shard {shard.shard} cannot be restored {gap.describe()}"
            for shard in self.shards
            for gap in shard.gaps
            if gap.is_problem and gap.cause not in known_causes
        ]

    def list_warnings(self) -> list[str]:
        """Describe each of the other gaps."""
        return [
            f"the archive of {' '.join(f's{each}' for each in groups)} has a gap {gap.describe()}"
            for groups, gap in self.merge_gaps()
            if not gap.is_problem
        ]

    def merge_gaps(self) -> list[tuple[list[int], CoverageGap]]:
        """Return the gaps in order with their shards, joining overlapping ones with one cause."""
        merged: list[tuple[list[int], CoverageGap]] = []
        gaps = [(shard.shard, gap) for shard in self.shards for gap in shard.gaps]
        for group, gap in sorted(gaps, key=lambda each: (each[1].from_ms, each[0])):
            for groups, joined in merged:
                if group not in groups and joined.absorb(gap):
                    groups.append(group)
                    break
            else:
                merged.append(([group], replace(gap)))
        return merged


def compute_coverage(inventory: StoreInventory) -> StoreCoverage:
    """Compute what can be restored, assuming that files without known damage are intact."""
    backups = inventory.backups
    indexes = {
        (group, position.log_index)
        for entry in backups.entries.values()
        for group, position in entry.positions.items()
    }
    survey = LogSurvey(inventory.store, inventory.damaged, backups.pruned_ms, indexes)
    survey.run(list(inventory.segments), inventory.head)
    for manifest in backups.manifests:
        for shard in manifest.cluster_map.get("shards", ()):
            if origin := shard.get("origin"):
                split = SplitPoint(origin["parentShard"], int(origin["splitIndex"]))
                survey.splits[shard["id"]] = split
    groups = sorted({group for group, _ in indexes} | survey.spans.keys())
    shards = [_ShardTimeline(inventory, survey, group).build() for group in groups]
    if not shards:
        return StoreCoverage()
    return StoreCoverage(reduce(_intersect, (each.ranges for each in shards)), shards)


def _intersect(left: list[TimeRange], right: list[TimeRange]) -> list[TimeRange]:
    overlaps = (
        TimeRange(max(one.from_ms, other.from_ms), min(one.until_ms, other.until_ms))
        for one in left
        for other in right
    )
    return [each for each in overlaps if each.from_ms <= each.until_ms]


@dataclass(frozen=True, slots=True, order=True)
class _BasePoint:
    """The part of one backup from which a shard could be restored."""

    position: HistoryPosition
    began_ms: int
    group: int
    clock_ms: int
    damage: str


class _ShardTimeline:
    """Follows one shard through the backups and the log, as restores would."""

    def __init__(self, inventory: StoreInventory, survey: LogSurvey, group: int) -> None:
        self._inventory = inventory
        self._survey = survey
        self._result = ShardCoverage(group)
        self._lineage = [group]  # The shard is followed by its ancestors.
        while (split := survey.splits.get(self._lineage[-1])) is not None:
            self._lineage.append(split.parent)
        self._reached = HistoryPosition(-1, 0)  # The last range ends at this position.
        self._next_span: LogSpan | None = None  # This is the first one after that position.

    def build(self) -> ShardCoverage:
        result = self._result
        points = sorted(self._iter_points())
        for point in points:
            if not points[-1].damage and point.clock_ms > points[-1].clock_ms + JUMP_MS:
                continue  # The clock was rewound since, so this backup covers no true time.
            if point.position > self._reached:
                self._start_at(point)
            elif point.position == self._reached:
                result.ranges[-1].until_ms = max(result.ranges[-1].until_ms, point.began_ms)
        unknown = self._inventory.backups.describe_unknown_newest()
        if self._next_span is not None or unknown:
            self._open_gap(0, unknown, NOT_ARCHIVED)
        elif not result.ranges:
            self._open_gap(0, "", "there is no backup of the shard")
        result.ranges = [each for each in result.ranges if each.from_ms <= each.until_ms]
        for period in self._survey.wrong_dates.list_periods(result.shard):
            self._exclude(period)
        return result

    def _exclude(self, period: WrongDatePeriod) -> None:
        """Turn the parts of the ranges that lie within a period into gaps."""
        result = self._result
        ranges = []
        for each in result.ranges:
            if each.until_ms <= period.from_ms or period.until_ms <= each.from_ms:
                ranges.append(each)
                continue
            from_ms = max(each.from_ms, period.from_ms)
            until_ms = min(each.until_ms, period.until_ms)
            result.gaps.append(CoverageGap(from_ms, until_ms, WRONG_CLOCK, is_damage=False))
            ranges.append(TimeRange(each.from_ms, period.from_ms))
            ranges.append(TimeRange(period.until_ms, each.until_ms))
        result.ranges = [each for each in ranges if each.from_ms <= each.until_ms]
        result.gaps.sort(key=lambda each: each.from_ms)

    def _iter_points(self) -> Iterator[_BasePoint]:
        damaged = self._inventory.damaged
        manifests = {each.name: each for each in self._inventory.backups.manifests}
        for name, entry in self._inventory.backups.entries.items():
            group = next((each for each in self._lineage if each in entry.positions), None)
            if group is None:
                continue
            damage = damaged.get(name, "")
            clock_ms = entry.began_ms
            if name in manifests and (shard := manifests[name].shard(group)) is not None:
                damage = self._inventory.describe_damage(name, shard)
                # A shard that has never been written to has no clock.
                clock_ms = shard.clock_ms or entry.began_ms
            yield _BasePoint(entry.positions[group], entry.began_ms, group, clock_ms, damage)

    def _start_at(self, point: _BasePoint) -> None:
        """Add a backup that the log after the earlier ones does not reach."""
        if self._result.ranges or point.damage:
            is_forced = point.position.history > self._reached.history
            cause = FORCED_RECOVERY if is_forced else NOT_ARCHIVED
            self._open_gap(point.clock_ms, point.damage, cause)
        if point.damage:
            return
        if self._result.gaps:
            gap = self._result.gaps[-1]
            gap.until_ms = max(gap.from_ms, point.clock_ms)
        self._result.ranges.append(TimeRange(point.clock_ms, self._follow_log(point)))

    def _open_gap(self, from_ms: int, damage: str, harmless_cause: str) -> None:
        """Start a gap after the last range, or else at `from_ms`, unless one is open."""
        result = self._result
        if result.gaps and result.gaps[-1].until_ms is None:
            return
        if result.ranges:
            from_ms = result.ranges[-1].until_ms
        loss = self._next_span.loss if self._next_span is not None else ""
        cause = "; ".join(filter(None, (loss, damage)))
        result.gaps.append(CoverageGap(from_ms, None, cause or harmless_cause, bool(cause)))

    def _follow_log(self, point: _BasePoint) -> int:
        """Advance to the end of the log that continues a backup, and return the time there."""
        history, index = point.position
        until_ms = point.began_ms
        for depth in reversed(range(self._lineage.index(point.group) + 1)):
            spans = self._survey.spans.get(self._lineage[depth], [])
            for span in spans:
                if span.history == history and span.after_index <= index <= span.last_index:
                    index = span.last_index
                    until_ms = span.until_ms
            self._reached = HistoryPosition(history, index)
            later = (each for each in spans if (each.history, each.last_index) > self._reached)
            self._next_span = next(later, None)
            if not depth or index < (split := self._survey.splits[self._lineage[depth - 1]]).index:
                break
            index = split.index + 1
            until_ms = point.began_ms
        return until_ms if index > point.position.log_index else max(until_ms, point.began_ms)
