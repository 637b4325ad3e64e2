"""Conversions between UIDs and the range lists that commands and responses contain.

A range list is a flat sequence of inclusive bounds: [1, 3, 7, 7] is the IMAP sequence set 1:3,7.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence


def to_range_list(uids: Iterable[int]) -> list[int]:
    """Return the range list that contains exactly the given ascending UIDs."""
    bounds: list[int] = []
    for uid in uids:
        if bounds and bounds[-1] == uid - 1:
            bounds[-1] = uid
        else:
            bounds += (uid, uid)
    return bounds


def parse_range_list(bounds: Sequence[int], ranges_max: int) -> list[tuple[int, int]]:
    """Return the (first, last) pairs of a range list.

    Raises ValueError, with a message for the client, unless the list has at most `ranges_max`
    ranges that ascend and do not overlap.
    """
    if len(bounds) % 2 or len(bounds) > 2 * ranges_max:
        raise ValueError(f"must be at most {ranges_max} pairs of first and last UID")
    ranges = list(zip(bounds[::2], bounds[1::2], strict=True))
    previous = 0
    for first, last in ranges:
        if not previous < first <= last:
            raise ValueError("must be ascending ranges that start above 0 and do not overlap")
        previous = last
    return ranges


def filter_by_ranges(uids: Iterable[int], ranges: Sequence[tuple[int, int]]) -> Iterator[int]:
    """Yield the ascending UIDs that are within the ascending ranges, or all if there are none."""
    index = 0
    for uid in uids:
        while index < len(ranges) and ranges[index][1] < uid:
            index += 1
        if not ranges or (index < len(ranges) and ranges[index][0] <= uid):
            yield uid
