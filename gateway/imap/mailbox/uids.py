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


def joined(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Sort arbitrary inclusive ranges, and merge those that overlap or are adjacent."""
    found: Ranges = []
    for first, last in sorted(ranges):
        if found and first <= found[-1][1] + 1:
            if last > found[-1][1]:
                found[-1] = (found[-1][0], last)
        else:
            found.append((first, last))
    return found


def of(uids: Iterable[int]) -> Ranges:
    """Convert numbers in any order to ascending, merged ranges."""
    return runs(sorted(set(uids)))


def added(ranges: Ranges, more: Ranges) -> Ranges:
    """Return the union of two range lists.

    This is fast if the second list only adds numbers near the end of the first.
    """
    if not ranges or not more:
        return [*ranges, *more]
    new = without(more, common(ranges, more))
    at = bisect_left(ranges, new[0][0] - 1, key=_LAST) if new else len(ranges)
    return ranges[:at] + joined([*ranges[at:], *new])


def common(one: Ranges, other: Ranges) -> Ranges:
    """Return the intersection of two range lists.

    The cost depends mainly on the lengths of the shorter list and of the result.
    """
    few, many = sorted((one, other), key=len)
    if len(few) * _BISECT_RATIO > len(many) > _BISECT_RATIO:
        return _merge_common(few, many)
    found: Ranges = []
    for first, last in few:
        begin, end = bisect_left(many, first, key=_LAST), bisect_right(many, last, key=_FIRST)
        if first <= last and (met := many[begin:end]):
            met[0] = (max(first, met[0][0]), met[0][1])
            met[-1] = (met[-1][0], min(last, met[-1][1]))
            found += met
    return found


def _merge_common(one: Ranges, other: Ranges) -> Ranges:
    """Intersect two range lists of similar length in one pass, which is faster than bisection."""
    found: Ranges = []
    others = iter(other)
    low, high = next(others)
    for first, last in one:
        while low <= last:
            if high >= first and first <= last:
                found.append((max(low, first), min(high, last)))
            if high > last:
                break
            low, high = next(others, _END)
    return found


def cut(ranges: Ranges, first: int, last: int) -> Ranges:
    """Return the numbers at positions `first` to `last` in the ranges, counting from 1."""
    counted = UidMap(ranges)
    return counted.between(first, min(last, len(counted))) if first <= len(counted) else []


def without(one: Ranges, other: Ranges) -> Ranges:
    """Return the numbers that are in the first range list but not in the second."""
    between: Ranges = []
    begin = 0
    for first, last in other:
        if begin < first:
            between.append((begin, first - 1))
        begin = last + 1
    between.append((begin, 2**32))
    return common(one, between)


def count(ranges: Ranges) -> int:
    """Return how many numbers the ranges contain."""
    return sum(last - first + 1 for first, last in ranges)


def each(ranges: Iterable[tuple[int, int]]) -> Iterator[int]:
    """Iterate over every number in the ranges, in the order of the ranges."""
    return chain.from_iterable(range(first, last + 1) for first, last in ranges)


def written(ranges: Iterable[tuple[int, int]]) -> str:
    """Format ranges as an IMAP sequence set, such as 1:3,5."""
    return ",".join(f"{first}:{last}" if last > first else f"{first}" for first, last in ranges)


def runs(numbers: Iterable[int]) -> Ranges:
    """Group consecutive numbers into ranges, without sorting the numbers."""
    found: Ranges = []
    first = last = None
    for number in numbers:
        if number - 1 != last:
            if first is not None and last is not None:
                found.append((first, last))
            first = number
        last = number
    if first is not None and last is not None:
        found.append((first, last))
    return found


def batches(ranges: Ranges, size: int) -> Iterator[Ranges]:
    """Split the ranges into consecutive batches of at most `size` numbers."""
    numbers = each(ranges)
    while batch := runs(islice(numbers, size)):
        yield batch


def paired(flat: Sequence[int]) -> Ranges:
    """Convert the store's flat list (first, last, first, last, ...) to merged ranges."""
    return joined(zip(flat[::2], flat[1::2], strict=True))


def flat(ranges: Iterable[tuple[int, int]]) -> list[int]:
    """Convert ranges to the store's flat list (first, last, first, last, ...)."""
    return [number for pair in ranges for number in pair]


class UidMap:
    """Maps between the UIDs and the sequence numbers of the messages that a client knows.

    The message with the lowest UID has sequence number 1.
    """

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self._set(joined(ranges))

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

    def number(self, uid: int) -> int:
        """Return the sequence number of a UID, or 0 if the UID is not in the map."""
        at = bisect_left(self._lasts, uid)
        if at == len(self._lasts) or uid < self.ranges[at][0]:
            return 0
        return self._before[at] + uid - self.ranges[at][0] + 1

    def numbers(self, ranges: Ranges) -> Ranges:
        """Convert UID ranges to ranges of sequence numbers. All UIDs must be in the map."""
        found: Ranges = []
        lasts, before, at = self._lasts, self._before, 0
        begin, end = 1, 0
        for first, last in ranges:
            if lasts[at] < last:
                at = at + 1 if lasts[at + 1] >= last else bisect_left(lasts, last, at)
            offset = before[at + 1] - lasts[at]
            if first + offset != end + 1:
                if end:
                    found.append((begin, end))
                begin = first + offset
            end = last + offset
        return [*found, (begin, end)] if end else []

    def each_number(self, rising: Sequence[int]) -> Sequence[int]:
        """Return the sequence number of each of the ascending UIDs, which must be in the map."""
        if rising:
            span = range(self.number(rising[0]), self.number(rising[-1]) + 1)
            if len(span) == len(rising):
                return span
        return [self.number(uid) for uid in rising]

    def uid(self, number: int) -> int:
        """Return the UID of the message with the given sequence number, which must exist."""
        at = bisect_right(self._before, number - 1) - 1
        return self.ranges[at][0] + number - 1 - self._before[at]

    def between(self, first: int, last: int) -> Ranges:
        """Return the UIDs of the messages with the existing sequence numbers `first` to `last`."""
        return common(self.ranges, [(self.uid(first), self.uid(last))])

    def add(self, ranges: Ranges) -> None:
        """Add the UIDs of new messages to the map."""
        if ranges:
            self._set(added(self.ranges, ranges))

    def remove(self, ranges: Ranges) -> None:
        """Remove the UIDs of expunged messages from the map, which renumbers the later messages."""
        if ranges:
            self._set(without(self.ranges, ranges))
