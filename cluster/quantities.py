"""Parses sizes and durations, such as 5G and 30d, for settings and command arguments."""

from __future__ import annotations

import re

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
_UNITS_BYTES = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}


def parse_duration_ms(text: str) -> int:
    """Parse a duration with a unit, such as "10m", into milliseconds. Raises ValueError."""
    match = re.fullmatch(r"(\d{1,9})(ms|s|m|h|d|w)|0", text)
    if match is None:
        raise ValueError("expected a duration with a unit (ms, s, m, h, d, w), for example 10m")
    return int(match[1]) * _UNITS_MS[match[2]] if match[1] else 0


def parse_size(text: str) -> int:
    """Parse a size in bytes, with an optional binary suffix K, M, G or T. Raises ValueError."""
    match = re.fullmatch(r"(\d{1,15})([kmgt]?)(i?b)?", text.lower())
    if match is None or (match[3] == "ib" and not match[2]):
        raise ValueError("expected a size such as 500M or 5G")
    return int(match[1]) * _UNITS_BYTES[match[2]]
