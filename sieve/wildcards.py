"""The patterns of the match type `:matches` (RFC 5228 section 2.7.1).

The stars divide a pattern into segments of fixed length. Placing each segment at its leftmost
position finds a match whenever one exists, so the matcher never backtracks over a star. It also
makes each star match as little as possible, as RFC 5229 section 3.2 requires.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from mailraft.sieve.runtime import CHARS_PER_STEP

_TOKEN: Final = re.compile(r"([*?])|((?:[^*?\\]++|\\.?)+)", re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)


class _Segment:
    """The part of a pattern between two stars: literal text and question marks."""

    __slots__ = ("length", "literals", "question_marks")

    def __init__(self) -> None:
        self.length = 0
        self.literals: list[tuple[int, str]] = []  # Each literal with its offset in the segment.
        self.question_marks: list[int] = []

    def matches_at(self, text: str, start: int) -> bool:
        for offset, literal in self.literals:  # noqa: SIM110 (A generator is much slower.)
            if not text.startswith(literal, start + offset):
                return False
        return True

    def find(self, text: str, start: int, end: int, charge: Callable[[int], None]) -> int:
        """Return the lowest index at which the segment lies within text[start:end], or -1."""
        last_start = end - self.length
        if start > last_start:
            return -1
        if not self.literals:
            return start
        offset, literal = self.literals[0]
        while (
            found := text.find(literal, start + offset, last_start + offset + len(literal))
        ) >= 0:
            if len(self.literals) == 1 or self.matches_at(text, found - offset):
                return found - offset
            # This loop takes quadratic time at worst, so each failed candidate counts.
            charge(len(self.literals) + self.length // CHARS_PER_STEP)
            start = found - offset + 1
        return -1


class WildcardPattern:
    """A parsed pattern. Both the pattern and the text must already be in canonical form."""

    __slots__ = ("_first", "_last", "_middle", "_min_length", "_segments", "steps")

    def __init__(self, pattern: str) -> None:
        segments = [_Segment()]
        tokens = _TOKEN.findall(pattern)
        for wildcard, escaped in tokens:
            segment = segments[-1]
            if wildcard == "*":
                segments.append(_Segment())
            elif wildcard:
                segment.question_marks.append(segment.length)
                segment.length += 1
            else:
                literal = _ESCAPE.sub(r"\1", escaped) if "\\" in escaped else escaped
                segment.literals.append((segment.length, literal))
                segment.length += len(literal)
        self._segments = segments
        self._first, self._middle, self._last = segments[0], segments[1:-1], segments[-1]
        self._min_length = sum(segment.length for segment in segments)
        self.steps = len(tokens)  # The cost of a match, apart from scanning the text.

    def match(self, text: str, charge: Callable[[int], None]) -> list[int] | None:
        """Return the index of each segment if the pattern matches the whole text."""
        first, last = self._first, self._last
        if len(text) < self._min_length or not first.matches_at(text, 0):
            return None
        if first is last:
            return [0] if len(text) == first.length else None
        end = len(text) - last.length
        if not last.matches_at(text, end):
            return None
        starts = [0]
        position = first.length
        for segment in self._middle:
            start = segment.find(text, position, end, charge)
            if start < 0:
                return None
            starts.append(start)
            position = start + segment.length
        starts.append(end)
        return starts

    def list_literals(self) -> list[str]:
        """Return the strings between the wildcards, all of which a matching text contains."""
        return [literal for segment in self._segments for _, literal in segment.literals]

    def locate_wildcards(self, starts: list[int]) -> list[tuple[int, int]]:
        """Return the span that each wildcard matched, given the result of `match`."""
        spans = []
        previous_end = None
        for segment, start in zip(self._segments, starts, strict=True):
            if previous_end is not None:
                spans.append((previous_end, start))
            spans += [(start + offset, start + offset + 1) for offset in segment.question_marks]
            previous_end = start + segment.length
        return spans
