"""Parses the sizes, durations and times in CLI arguments, such as 5G, 30d and 2026-11-24."""

from __future__ import annotations

import datetime as dt
import re
import time

import typer

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
_UNITS_BYTES = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}


def parse_duration_ms(text: str) -> int:
    """Parse a duration with a unit, such as "10m", into milliseconds. Raises ValueError."""
    match = re.fullmatch(r"(\d{1,9})(ms|s|m|h|d|w)|0", text)
    if match is None:
        raise ValueError("expected a duration with a unit (ms, s, m, h, d, w), for example 10m")
    return int(match[1]) * _UNITS_MS[match[2]] if match[1] else 0


def parse_duration_argument(text: str) -> int:
    """Parse a duration argument into milliseconds. Raises typer.BadParameter if it is invalid."""
    try:
        return parse_duration_ms(text)
    except ValueError as error:
        raise typer.BadParameter(f"{text!r}: {error}") from None


def parse_time_ms(text: str) -> int:
    """Parse a time argument into milliseconds since the Unix epoch.

    The text is an ISO 8601 time, a date (meaning midnight), or an age such as "30d". A time without
    a zone is in UTC.
    """
    try:
        return round(time.time() * 1000) - parse_duration_ms(text)
    except ValueError:
        pass
    try:
        moment = dt.datetime.fromisoformat(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a time such as 2026-11-24T12:00:00Z") from None
    return round((moment if moment.tzinfo else moment.replace(tzinfo=dt.UTC)).timestamp() * 1000)


def parse_size_bytes(text: str) -> int:
    """Parse a size in bytes, with an optional binary suffix K, M, G or T, such as "5G"."""
    match = re.fullmatch(r"(\d{1,15})([kmgt]?)(i?b)?", text.lower())
    if match is None or (match[3] == "ib" and not match[2]):
        raise typer.BadParameter(
            f"{text!r} is not a size: use bytes, or a number such as 500M or 5G"
        )
    return int(match[1]) * _UNITS_BYTES[match[2]]
