"""Parses calendar days and time zones as people type them."""

from __future__ import annotations

import re
from datetime import UTC, date, timedelta, tzinfo
from functools import cache
from typing import Final
from zoneinfo import ZoneInfo, available_timezones

YEARS: Final = range(2000, 2200)
_MONTHS: Final = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_RELATIVE_DAYS: Final = {"yesterday": -1, "today": 0, "tomorrow": 1}
_DAY: Final = r"(?P<day>\d\d?)(?:st|nd|rd|th)?"
_FORMATS: Final = (
    r"(?P<year>\d{4})[-/.](?P<month>\d\d?)[-/.](?P<day>\d\d?)",
    r"(?P<day>\d\d?)\. ?(?P<month>\d\d?)\. ?(?P<year>\d{4}|\d\d)",
    _DAY + r"\.?[ -](?P<month>[a-z]{3,9})\.?,?[ -](?P<year>\d{4})",
    r"(?P<month>[a-z]{3,9})\.? " + _DAY + r",? (?P<year>\d{4})",
)
# The day comes first in some countries, and the month in others.
_UNORDERED: Final = r"(\d\d?)[-/](\d\d?)[-/](\d{4})"


def parse_day(text: str, today: date, years: range = YEARS) -> date:
    """Return the day that a text names. Raises ValueError if it is invalid or ambiguous."""
    text = " ".join(text.lower().split())
    if text in _RELATIVE_DAYS:
        return today + timedelta(days=_RELATIVE_DAYS[text])
    year, month, day = _split_day(text)
    if year not in years:
        raise ValueError(f"the year must be between {years[0]} and {years[-1]}")
    try:
        return date(year, month, day)
    except ValueError:
        raise ValueError(f"the day {text!r} does not exist") from None


def _split_day(text: str) -> tuple[int, int, int]:
    """Return the numbers of the year, the month and the day."""
    if match := re.fullmatch(_UNORDERED, text):
        month, day = sorted((int(match[1]), int(match[2])))
        if month < day <= len(_MONTHS):
            raise ValueError(
                f"the day and the month in {text!r} are ambiguous; write the date as YYYY-MM-DD"
            )
        return int(match[3]), month, day
    for pattern in _FORMATS:
        if match := re.fullmatch(pattern, text):
            century = YEARS[0] if len(match["year"]) == 2 else 0
            return century + int(match["year"]), _parse_month(match["month"]), int(match["day"])
    raise ValueError(
        "enter a day with its year and without a time, such as 2030-12-24, 24.12.2030 or "
        "24 Dec 2030"
    )


def _parse_month(text: str) -> int:
    if text.isdecimal():
        return int(text)
    for number, name in enumerate(_MONTHS, start=1):
        if name.startswith(text):
            return number
    raise ValueError(f"the month {text!r} is unknown; use its number or its English name")


def format_day(day: date) -> str:
    """Return a day in a form that is unambiguous in every country, such as 24 December 2030."""
    return f"{day.day} {_MONTHS[day.month - 1].title()} {day.year}"


@cache
def list_time_zones() -> tuple[str, ...]:
    """Return UTC and the names of the time zones of places."""
    # An abbreviation such as EST has no daylight saving time, and Etc/GMT+1 is behind UTC.
    places = (each for each in available_timezones() if "/" in each and not each.startswith("Etc/"))
    return ("UTC", *sorted(places))


def parse_time_zone(text: str) -> str:
    """Return the name of the time zone that a text or a city names. Raises ValueError."""
    typed = "_".join(text.lower().split())
    if typed == "etc/utc":
        return "UTC"
    matches = [each for each in list_time_zones() if f"/{each.lower()}".endswith(f"/{typed}")]
    if len(matches) > 1:
        raise ValueError(f"the time zone may be {' or '.join(matches)}; enter its full name")
    if not matches:
        raise ValueError("enter UTC or the time zone of a place, such as Europe/Berlin")
    return matches[0]


def load_time_zone(name: str) -> tzinfo:
    """Return the time zone with a stored name, or UTC if this host does not know the name."""
    try:
        return ZoneInfo(name)
    except KeyError, ValueError, OSError:
        return UTC
