"""Reads the results of spam and virus scanners from the header fields that they add (RFC 5235)."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

import re2

from mailraft.sieve.message_header import Header

SPAMTEST_MAX: Final = 10
VIRUSTEST_MAX: Final = 5
# A scanner adds its field before or after those of the sender, so this many fields of one name are
# examined at each end of the header.
_OUTER_FIELDS_MAX: Final = 10
_VALUE_MAX_CHARS: Final = 16 * 1024

_FIELD_NAME = re.compile(r"[!-9;-~]+")
_DECIMAL = re.compile(r"[+-]?(?:[0-9]{1,20}(?:[.,][0-9]*)?|[.,][0-9]+)")


class FieldPattern:
    """A header field and the part of its value that matters, in Pigeonhole's notation.

    The notation is "Name" for the whole value, or "Name: regex" for the first group of the regex.
    """

    def __init__(self, notation: str) -> None:
        """Parse the notation, or raise ValueError."""
        name, _, regex = (piece.strip() for piece in notation.partition(":"))
        if not _FIELD_NAME.fullmatch(name):
            raise ValueError(f"{notation!r} does not start with the name of a header field")
        options = re2.Options()
        options.log_errors = False
        try:
            self._regex = re2.compile(regex, options) if regex else None
        except re2.error as error:
            raise ValueError(f"{regex!r} is not a valid regular expression: {error}") from error
        if self._regex is not None and not self._regex.groups:
            raise ValueError(f"the regular expression {regex!r} has no group for the value")
        self._name = name

    def extract(self, header: Header) -> list[str | None]:
        """Return the selected text of each field, or None where the regex does not match."""
        values = [*header.get_values(self._name)]
        del values[_OUTER_FIELDS_MAX:-_OUTER_FIELDS_MAX]
        values = [each[:_VALUE_MAX_CHARS] for each in values]
        if self._regex is None:
            return [*values]
        return [match[1] if (match := self._regex.search(each)) else None for each in values]


@dataclass(frozen=True, slots=True)
class Scanner:
    """Where and how a scanner reports its result. The fields are Pigeonhole's settings.

    The status is a decimal number ("score"), a run of one character whose length is the score
    ("strlen"), or a word that `text_values` maps to the result of the test ("text"). A score is
    divided by the number that `max_header` selects, or else by `max_value`.
    """

    status_header: str
    status_type: Literal["score", "strlen", "text"] = "score"
    max_value: float = 0.0
    max_header: str = ""
    text_values: Mapping[str, int] = field(default_factory=dict)
    _status: FieldPattern = field(init=False, repr=False, compare=False)
    _max: FieldPattern | None = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if self.status_type not in ("score", "strlen", "text"):
            raise ValueError(f"the status type {self.status_type!r} is not score, strlen or text")
        if self.status_type == "text":
            if not self.text_values:
                raise ValueError("the status type text needs at least one text value")
        elif bool(self.max_header) == (self.max_value > 0):
            raise ValueError("a score needs either a positive maximum value or a maximum header")
        object.__setattr__(self, "_status", FieldPattern(self.status_header))
        object.__setattr__(self, "_max", FieldPattern(self.max_header) if self.max_header else None)

    def rate(self, header: Header, highest_result: int) -> list[float]:
        """Return a rating from 0 (clean) to 1 (certain) for each field that has a valid result."""
        statuses = self._status.extract(header)
        if self.status_type == "text":
            results = (self.text_values.get(each, 0) for each in statuses if each is not None)
            return [
                min((result - 1) / (highest_result - 1), 1.0) for result in results if result > 0
            ]
        if not statuses:
            return []
        maximum: float | None = self.max_value
        if self._max is not None:
            # A forged field must not be able to lower the rating with a large maximum.
            maxima = map(_parse_decimal, self._max.extract(header))
            maximum = min((each for each in maxima if each and each > 0), default=None)
        if maximum is None:
            return []
        scores = map(_parse_decimal if self.status_type == "score" else _count_marks, statuses)
        return [min(max(score / maximum, 0.0), 1.0) for score in scores if score is not None]


def rate_message(header: Header, scanners: Iterable[Scanner], highest_result: int) -> float | None:
    """Return the highest rating of any scanner, or None if the message was not scanned.

    A sender can forge the fields of a scanner. With the highest rating, a forged field cannot hide
    the real one.
    """
    ratings = (rating for scanner in scanners for rating in scanner.rate(header, highest_result))
    return max(ratings, default=None)


def _parse_decimal(text: str | None) -> float | None:
    return float(text.replace(",", ".")) if text and _DECIMAL.fullmatch(text) else None


def _count_marks(text: str | None) -> float | None:
    return len(text) if text is not None and len(set(text)) <= 1 else None


def _define_verdict(name: str, regex: str, result: int) -> Scanner:
    """Return a scanner that gives `result` if the regex matches, without regard to case."""
    return Scanner(f"{name}: (?i)(){regex}", "text", text_values={"": result})


_NUMBER: Final = r"(-?[0-9.]+)"

DEFAULT_SPAM_SCANNERS: Final = (
    # SpamAssassin and amavis write "X-Spam-Status: No, score=1.2 required=5.0".
    Scanner(
        rf"X-Spam-Status: \b(?:score|hits)={_NUMBER}",
        max_header=rf"X-Spam-Status: \brequired={_NUMBER}",
    ),
    # rspamd writes "X-Spamd-Result: default: False [1.20 / 15.00]".
    Scanner(
        rf"X-Spamd-Result: ^[^\[]*\[{_NUMBER} /",
        max_header=rf"X-Spamd-Result: ^[^\[]*\[[-0-9.]+ / {_NUMBER}\]",
    ),
    # The maximum that rspamd reports is its threshold for rejection. Mail that it merely marks has
    # a lower score, so the verdicts count as well.
    _define_verdict("X-Spamd-Result", r"^\w+: True\b", SPAMTEST_MAX),
    *(
        _define_verdict(name, rf"^{word}\b", result)
        for name in ("X-Spam", "X-Spam-Flag", "X-Spam-Status")
        for word, result in (("(?:yes|true)", SPAMTEST_MAX), ("(?:no|false)", 1))
    ),
)
DEFAULT_VIRUS_SCANNERS: Final = (
    _define_verdict("X-Virus-Status", r"^clean\b", 1),  # clamav-milter
    _define_verdict("X-Virus-Status", r"^infected\b", VIRUSTEST_MAX),
    _define_verdict("X-Amavis-Alert", r"^infected\b", VIRUSTEST_MAX),
    _define_verdict("X-Virus", r"\S", VIRUSTEST_MAX),  # rspamd lists the names of the viruses.
    _define_verdict("X-Spamd-Result", r"\bCLAM_VIRUS\(", VIRUSTEST_MAX),
)
