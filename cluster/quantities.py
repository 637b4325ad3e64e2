"""Parses sizes and durations, such as 5G and 30d, for settings and command arguments."""

from __future__ import annotations

import re
from fractions import Fraction

from mailraft.common.sizes import explain_number, parse_size

__all__ = ["parse_duration_ms", "parse_size"]

# Each unit of time with its length in milliseconds. A long name may also be plural.
_TIME_UNITS = {
    ("ms", "msec", "millisecond"): 1,
    ("s", "sec", "second"): 1_000,
    ("m", "min", "minute"): 60_000,
    ("h", "hr", "hour"): 3_600_000,
    ("d", "day"): 86_400_000,
    ("w", "week"): 604_800_000,
}
_UNITS_MS = {
    name: length_ms
    for (symbol, *words), length_ms in _TIME_UNITS.items()
    for name in (symbol, *words, *(f"{each}s" for each in words))
}
_DURATION_PART = re.compile(r"(\d{1,9}(?:\.\d{1,9})?)\s*([A-Za-z]+)\s*")
_CALENDAR_UNIT = re.compile(r"\d\s*(M\b|[Mm]o|[Yy])")


def parse_duration_ms(text: str) -> int:
    """Parse a duration with units, such as "10m", "1h30m" or "1.5 days", into milliseconds.

    Raises ValueError.
    """
    text = text.strip()
    if text == "0":
        return 0
    parts = _DURATION_PART.findall(text)
    # Other programs read M as months, so it is not taken for minutes.
    are_units_known = all(unit != "M" and unit.lower() in _UNITS_MS for _, unit in parts)
    if not parts or not are_units_known or _DURATION_PART.sub("", text):
        cause = explain_number(text)
        if _CALENDAR_UNIT.search(text):
            cause = "; months and years have no fixed length, so write 30d or 365d"
        raise ValueError(
            f"expected a duration with a unit (ms, s, m, h, d, w), for example 10m{cause}"
        )
    total_ms = sum(Fraction(number) * _UNITS_MS[unit.lower()] for number, unit in parts)
    # Rounding could result in 0, which often means "never".
    if total_ms.denominator != 1:
        raise ValueError("expected a duration that is a whole number of milliseconds")
    return int(total_ms)
