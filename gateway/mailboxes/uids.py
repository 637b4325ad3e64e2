"""Pure functions on sets of UIDs as ranges, and the mapping of UIDs to sequence numbers."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice
from operator import itemgetter

_FIRST, _LAST = itemgetter(0), itemgetter(1)
_BISECT_RATIO = 8  # Bisection is faster if one list is this many times as long as the other.
_END = (2**64, 2**64)

Ranges = list[tuple[int, int]]
"""A set of numbers as inclusive, ascending ranges that neither overlap nor are adjacent."""


def merge(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Sort arbitrary inclusive ranges, and merge those that overlap or are adjacent."""
    result: Ranges = []
    for first, last in sorted(ranges):
        if result and first <= result[-1][1] + 1:
            if last > result[-1][1]:
                result[-1] = (result[-1][0], last)
        else:
            result.append((first, last))
    return result


def from_numbers(uids: Iterable[int]) -> Ranges:
    """Convert numbers in any order to ascending, merged ranges."""
    return group_consecutive(sorted(set(uids)))


def unite(ranges: Ranges, more: Ranges) -> Ranges:
    """Return the union of two range lists.

    This is fast if the second list only adds numbers near the end of the first.
    """
    if not ranges or not more:
        return [*ranges, *more]
    new = subtract(more, intersect(ranges, more))
    index = bisect_left(ranges, new[0][0] - 1, key=_LAST) if new else len(ranges)
    return ranges[:index] + merge([*ranges[index:], *new])


def intersect(one: Ranges, other: Ranges) -> Ranges:
    """Return the intersection of two range lists.

    The cost depends mainly on the lengths of the shorter list and of the result.
    """
    shorter, longer = sorted((one, other), key=len)
    if len(shorter) * _BISECT_RATIO > len(longer) > _BISECT_RATIO:
        return _intersect_linear(shorter, longer)
    result: Ranges = []
    for first, last in shorter:
        begin, end = bisect_left(longer, first, key=_LAST), bisect_right(longer, last, key=_FIRST)
        if first <= last and (overlapping := longer[begin:end]):
            overlapping[0] = (max(first, overlapping[0][0]), overlapping[0][1])
            overlapping[-1] = (overlapping[-1][0], min(last, overlapping[-1][1]))
            result += overlapping
    return result


def _intersect_linear(one: Ranges, other: Ranges) -> Ranges:
    """Intersect two range lists of similar length in one pass, which is faster than bisection."""
    result: Ranges = []
    others = iter(other)
    low, high = next(others)
    for first, last in one:
        while low <= last:
            if high >= first and first <= last:
                result.append((max(low, first), min(high, last)))
            if high > last:
                break
            low, high = next(others, _END)
    return result


def slice_by_position(ranges: Ranges, first: int, last: int) -> Ranges:
    """Return the numbers at positions `first` to `last` in the ranges, counting from 1."""
    counted = UidMap(ranges)
    return counted.to_uid_ranges(first, min(last, len(counted))) if first <= len(counted) else []


def subtract(one: Ranges, other: Ranges) -> Ranges:
    """Return the numbers that are in the first range list but not in the second."""
    gaps: Ranges = []
    begin = 0
    for first, last in other:
        if begin < first:
            gaps.append((begin, first - 1))
        begin = last + 1
    gaps.append((begin, 2**32))
    return intersect(one, gaps)


def count(ranges: Ranges) -> int:
    """Return how many numbers the ranges contain."""
    return sum(last - first + 1 for first, last in ranges)


def iter_numbers(ranges: Iterable[tuple[int, int]]) -> Iterator[int]:
    """Iterate over every number in the ranges, in the order of the ranges."""
    return chain.from_iterable(range(first, last + 1) for first, last in ranges)


def format_set(ranges: Iterable[tuple[int, int]]) -> str:
    """Format ranges as an IMAP sequence set, such as 1:3,5."""
    return ",".join(f"{first}:{last}" if last > first else f"{first}" for first, last in ranges)


def group_consecutive(numbers: Iterable[int]) -> Ranges:
    """Group consecutive numbers into ranges, without sorting the numbers."""
    result: Ranges = []
    first = last = None
    for number in numbers:
        if number - 1 != last:
            if first is not None and last is not None:
                result.append((first, last))
            first = number
        last = number
    if first is not None and last is not None:
        result.append((first, last))
    return result


def split_into_batches(ranges: Ranges, size: int) -> Iterator[Ranges]:
    """Split the ranges into consecutive batches of at most `size` numbers."""
    numbers = iter_numbers(ranges)
    while batch := group_consecutive(islice(numbers, size)):
        yield batch


def from_flat(flat: Sequence[int]) -> Ranges:
    """Convert the store's flat list (first, last, first, last, ...) to merged ranges."""
    return merge(zip(flat[::2], flat[1::2], strict=True))


def to_flat(ranges: Iterable[tuple[int, int]]) -> list[int]:
    """Convert ranges to the store's flat list (first, last, first, last, ...)."""
    return [number for pair in ranges for number in pair]


class UidMap:
    """Maps between the UIDs and the sequence numbers of the messages that a client knows.

    The message with the lowest UID has sequence number 1.
    """

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._set(merge(ranges))

    def _set(self, ranges: Ranges) -> None:
        self.ranges = ranges
        self._lasts = [last for _, last in ranges]
        self._before = [0, *accumulate(last - first + 1 for first, last in ranges)]

    def __len__(self) -> int:
        return self._before[-1]

    @property
    def last(self) -> int:
        """The highest UID in the map, or 0 if the map is empty."""
        return self._lasts[-1] if self._lasts else 0

    def to_sequence_number(self, to_uid: int) -> int:
        """Return the sequence number of a UID, or 0 if the UID is not in the map."""
        index = bisect_left(self._lasts, to_uid)
        if index == len(self._lasts) or to_uid < self.ranges[index][0]:
            return 0
        return self._before[index] + to_uid - self.ranges[index][0] + 1

    def to_sequence_ranges(self, ranges: Ranges) -> Ranges:
        """Convert UID ranges to ranges of sequence numbers. All UIDs must be in the map."""
        result: Ranges = []
        lasts, before, index = self._lasts, self._before, 0
        begin, end = 1, 0
        for first, last in ranges:
            if lasts[index] < last:
                index = index + 1 if lasts[index + 1] >= last else bisect_left(lasts, last, index)
            offset = before[index + 1] - lasts[index]
            if first + offset != end + 1:
                if end:
                    result.append((begin, end))
                begin = first + offset
            end = last + offset
        return [*result, (begin, end)] if end else []

    def to_sequence_numbers(self, ascending_uids: Sequence[int]) -> Sequence[int]:
        """Return the sequence number of each of the ascending UIDs, which must be in the map."""
        if ascending_uids:
            span = range(
                self.to_sequence_number(ascending_uids[0]),
                self.to_sequence_number(ascending_uids[-1]) + 1,
            )
            if len(span) == len(ascending_uids):
                return span
        return [self.to_sequence_number(to_uid) for to_uid in ascending_uids]

    def to_uid(self, to_sequence_number: int) -> int:
        """Return the UID of the message with the given sequence number, which must exist."""
        index = bisect_right(self._before, to_sequence_number - 1) - 1
        return self.ranges[index][0] + to_sequence_number - 1 - self._before[index]

    def to_uid_ranges(self, first: int, last: int) -> Ranges:
        """Return the UIDs of the messages with the existing sequence numbers `first` to `last`."""
        return intersect(self.ranges, [(self.to_uid(first), self.to_uid(last))])

    def add(self, ranges: Ranges) -> None:
        """Add the UIDs of new messages to the map."""
        if ranges:
            self._set(unite(self.ranges, ranges))

    def remove(self, ranges: Ranges) -> None:
        """Remove the UIDs of expunged messages from the map, which renumbers the later messages."""
        if ranges:
            self._set(subtract(self.ranges, ranges))
