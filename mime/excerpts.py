"""Cuts an excerpt around the matches of search strings from a text, and locates the matches in it.

Matches are found in the folded text, exactly as a search finds them. Folding changes lengths ("ß"
becomes "ss", and accents disappear), so a position is mapped back to the original text by a binary
search over the folded lengths of its prefixes. That needs no knowledge of the folding rules.
"""

from __future__ import annotations

import functools
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, islice
from typing import NamedTuple

from mailraft.mime.folding import fold_text, split_for_folding

EXCERPT_MAX_CHARS = 200
NEEDLES_MAX = 32  # Further search strings are not highlighted.

_LEAD_CHARS = 50  # The amount of text before the first match.
_WORD_MAX_CHARS = 20  # A longer word at either end of an excerpt is cut instead of omitted.
# This much text beyond an excerpt is searched too, for matches that cross one of its ends.
_MARGIN_CHARS = 32
# The text on either side of a match is taken from this many characters, most of which may be the
# indentation of HTML.
_CONTEXT_MAX_CHARS = 8 * 1024
_CANDIDATES_MAX = 8  # The number of matches of each search string at which an excerpt may begin.
# Folded text has no capital letters, so this marks the end of a fragment without matching anything.
_CUT = "A"
_WHITESPACE = re.compile(r"\s+")

Range = tuple[int, int]  # The start and the exclusive end, in code points.


class Excerpt(NamedTuple):
    """A part of a text, with the ascending and disjoint ranges in it that match a search."""

    text: str
    matches: list[Range]
    has_text_before: bool
    has_text_after: bool


def fold_needles(values: Iterable[str]) -> list[str]:
    """Fold search strings for build_excerpt, and drop duplicates and those that are invisible."""
    return [each for each in dict.fromkeys(map(fold_text, values)) if each.strip()][:NEEDLES_MAX]


def build_excerpt(text: str, needles: Sequence[str]) -> Excerpt | None:
    """Return the part of a text that matches the most needles, or None if none of them matches.

    Each run of whitespace becomes one space. All other characters are those of the original.
    """
    anchor = _find_anchor(text, needles)
    if anchor is None:
        return None
    start, end = anchor
    context_start, context_end = max(start - _CONTEXT_MAX_CHARS, 0), end + _CONTEXT_MAX_CHARS
    before = _collapse(text[context_start:start]).lstrip()
    matched = _collapse(text[start:end])
    context = before + matched + _collapse(text[end:context_end]).rstrip()
    first, last = _choose_bounds(context, len(before), len(before) + len(matched))

    offset, limit = max(first - _MARGIN_CHARS, 0), last + _MARGIN_CHARS
    nearby = _find_all(context[offset:limit], needles, offset > 0, limit < len(context))
    # The anchor is listed separately, because a long match does not fit into the margin.
    ranges = [(len(before), len(before) + len(matched))]
    ranges += [(low + offset, high + offset) for low, high in nearby]
    clipped = [(max(low, first) - first, min(high, last) - first) for low, high in ranges]
    return Excerpt(
        context[first:last],
        _merge((low, high) for low, high in clipped if low < high),
        has_text_before=first > 0 or bool(text[:context_start].strip()),
        has_text_after=last < len(context) or bool(text[context_end:].strip()),
    )


def _collapse(text: str) -> str:
    return _WHITESPACE.sub(" ", text)


def _find_anchor(text: str, needles: Sequence[str]) -> Range | None:
    """Return the first match after which the most distinct needles fit into an excerpt."""
    pieces = list(split_for_folding(text))
    folded_pieces = [fold_text(each) for each in pieces]
    padded = f" {''.join(folded_pieces)} "
    candidates = sorted(
        match for each in needles for match in islice(_iter_matches(padded, each), _CANDIDATES_MAX)
    )
    if not candidates:
        return None

    def count_needles(match: Range) -> int:
        following = padded[match[0] : match[0] + EXCERPT_MAX_CHARS - _LEAD_CHARS]
        return sum(each in following for each in needles)

    start, end = max(candidates, key=count_needles)
    offsets = [0, *accumulate(map(len, pieces))]
    folded_offsets = [0, *accumulate(map(len, folded_pieces))]
    first, last = bisect_right(folded_offsets, start) - 1, bisect_left(folded_offsets, end) - 1
    return (
        offsets[first] + _OffsetMap(pieces[first]).to_start(start - folded_offsets[first]),
        offsets[last] + _OffsetMap(pieces[last]).to_end(end - folded_offsets[last]),
    )


def _iter_matches(padded: str, needle: str) -> Iterator[Range]:
    """Yield the matches in a folded text to which one character was added at either end.

    The ranges refer to the text without those characters, and exclude the needle's outer spaces.
    """
    shift, length = len(needle) - len(needle.lstrip()) - 1, len(needle.strip())
    position = -1
    while (position := padded.find(needle, position + 1)) >= 0:
        yield position + shift, position + shift + length


def _choose_bounds(context: str, start: int, end: int) -> Range:
    """Return the bounds of an excerpt around a match, between words if possible."""
    lead = max(min(_LEAD_CHARS, EXCERPT_MAX_CHARS - (end - start)), 0)
    first = max(min(start - lead, len(context) - EXCERPT_MAX_CHARS), 0)
    last = min(first + EXCERPT_MAX_CHARS, len(context))
    if first and (space := context.find(" ", first - 1, min(first + _WORD_MAX_CHARS, start))) >= 0:
        first = space + 1
    if last < len(context):
        space = context.rfind(" ", max(last - _WORD_MAX_CHARS, end), last + 1)
        last = space if space >= 0 else last
    return first, last


def _find_all(fragment: str, needles: Sequence[str], cut_start: bool, cut_end: bool) -> list[Range]:
    """Return the ranges of all matches in a short fragment of a text."""
    padded = f"{_CUT if cut_start else ' '}{fold_text(fragment)}{_CUT if cut_end else ' '}"
    offsets = _OffsetMap(fragment)
    matches = _merge(match for each in needles for match in _iter_matches(padded, each))
    return [(offsets.to_start(start), offsets.to_end(end)) for start, end in matches]


def _merge(ranges: Iterable[Range]) -> list[Range]:
    merged: list[Range] = []
    for start, end in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return merged


class _OffsetMap:
    """Maps the bounds of a match in the folded form of a short text to positions in that text."""

    def __init__(self, text: str) -> None:
        self._text, self._prefix_sizes = text, range(len(text) + 1)
        # Whether a trailing space is kept depends on what follows it. Without that space, the
        # folded length never decreases as the prefix grows.
        self._measure = functools.cache(lambda size: len(fold_text(text[:size]).rstrip(" ")))

    def to_start(self, folded_start: int) -> int:
        """Return the position of the character from which a folded character originates."""
        return bisect_right(self._prefix_sizes, folded_start, key=self._measure) - 1

    def to_end(self, folded_end: int) -> int:
        """Return the position after the last character of a match, and after its accents."""
        end = bisect_left(self._prefix_sizes, folded_end, key=self._measure)
        unchanged = self._text[end : self.to_start(self._measure(end))]
        return end + len(_WHITESPACE.split(unchanged, 1)[0])
