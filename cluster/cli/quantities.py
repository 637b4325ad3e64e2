"""Parses the sizes, durations and times in CLI arguments, such as 5G, 30d and 2026-11-24."""

from __future__ import annotations

import datetime as dt
import math
import time
from collections.abc import Callable

import typer

from mailraft.cluster.cli.output import print_warnings
from mailraft.cluster.quantities import parse_duration_ms, parse_size
from mailraft.common.sizes import explain_number, find_ambiguity


def parse_duration_argument(text: str) -> int:
    """Parse a duration argument into milliseconds. Raises typer.BadParameter if it is invalid."""
    try:
        return parse_duration_ms(text)
    except ValueError as error:
        raise typer.BadParameter(f"{text!r}: {error}") from None


def make_duration_parser(
    unit: str, minimum: float = 0, maximum: float = math.inf
) -> Callable[[str], float]:
    """Return the parser of an option that is a number in `unit`, such as "s", or has its own unit.

    The result and the limits are in `unit`.
    """

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = parse_duration_argument(text) / parse_duration_ms(f"1{unit}")
        if not minimum <= value <= maximum:
            upper = f" and at most {maximum:g}{unit}" if maximum < math.inf else ""
            raise typer.BadParameter(f"{text!r} must be at least {minimum:g}{unit}{upper}")
        return value

    return parse


def parse_mebibytes(text: str) -> int:
    """Parse a number of MiB, or a size with its own unit, into MiB."""
    if str(text).strip().isdecimal():
        return int(text)
    mebibytes, remainder = divmod(parse_size_bytes(text), 1 << 20)
    if remainder:
        raise typer.BadParameter(f"{text!r} is not a whole number of MiB")
    return mebibytes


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
    try:
        return parse_size_with_warning(text)
    except ValueError:
        raise typer.BadParameter(
            f"{text!r} is not a size: use bytes, or a number such as 500M or 5G"
            + explain_number(text)
        ) from None


def parse_size_with_warning(text: str) -> int:
    """Parse a size, and print a warning if it may have been meant otherwise. Raises ValueError."""
    size_bytes = parse_size(text)
    if ambiguity := find_ambiguity(text):
        print_warnings([ambiguity])
    return size_bytes
