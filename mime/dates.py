"""Parses the Date header field (RFC 5322 sections 3.3 and 4.3).

Nonstandard formats that senders use, such as asctime, ISO 8601 and JavaScript's, are also accepted.
"""

from __future__ import annotations

import re
from datetime import date
from typing import Final

OFFSET_MAX_S: Final = 100 * 3600  # A zone has two digits for its hours.
MONTH_ABBREVIATIONS: Final = (
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
)  # fmt: skip

_STANDARD_DATE = re.compile(
    r"\s*(?:[A-Za-z]{3},\s*)?(\d{1,2})\s+([A-Za-z]{3})\s+([1-9]\d{3})\s+(\d\d):(\d\d)(?::(\d\d))?"
    r"\s+(?:([+-])(\d\d)(\d\d)|(?:GMT|UTC)\s*$)(?:\s|$)"
)
_CLOCK = re.compile(
    r"(?<!\d)(\d{1,2}) ?: ?(\d\d?)(?: ?: ?(\d\d?)(?:[.,]\d+)?)?(?:\s*([ap])\.?m\b\.?)?",
    re.IGNORECASE,
)
_DOTTED_CLOCK = re.compile(r"(?<![\d.])(\d{1,2})\.(\d\d)\.(\d\d)()(?![\d.])")
# This must not match the hyphens in a date such as 02-Mar-10.
_OFFSET = re.compile(
    r"(?:^|\s|(?<=GMT)|(?<=UTC)|(?<=UT))[+-]??([+-]|(?=0\d[03]0\b))\s?(\d{1,2}?):?(\d\d)?(?!\d)",
    re.IGNORECASE,
)
_ISO_DAY = re.compile(r"(?<!\d)(\d{4})[-/.年](\d{1,2})[-/.月](\d{1,2})(?!\d)")
_YEAR_LAST = re.compile(r"(?<!\d)(\d{1,2})([-/.])(\d{1,2})[-/.](\d{4})(?!\d)")
_LONG_ZONE = re.compile(r"\b(Eastern|Central|Mountain|Pacific) (Standard|Daylight) Time")
_REMOVE_PARENTHESES = str.maketrans("()", "  ")  # A comment may contain the time zone.
_WORD = re.compile(r"[^\W\d]+")
_NUMBER = re.compile(r"(?<!\d)(?:191\d\d|\d{1,4})(?!\d)")

# These are the prefixes of month names, including those that localized mail clients write.
_MONTH_NAMES: Final = (
    "jan ene gen, feb fév fev, mar mär mrz mrt, apr avr abr, may mai mag mei maj, jun juin giu, "
    "jul juil lug, aug aoû ago, sep set, oct okt ott out, nov, dec dez déc dic des"
)
_MONTHS: Final = {
    name: number
    for number, names in enumerate(_MONTH_NAMES.split(","), 1)
    for name in names.split()
}
# Time zone names are listed by their hours east of UTC. Any other name, including the military
# letters, is treated as UTC.
_ZONES_BY_HOURS: Final = {
    -10: "hst",
    -9: "akst",
    -8: "pst akdt",
    -7: "mst pdt",
    -6: "cst mdt",
    -5: "est cdt",
    -4: "ast edt",
    -3.5: "nst",
    -3: "adt brt",
    -2.5: "ndt",
    1: "cet met mez bst west",
    2: "cest mest mesz eet sast",
    3: "eest msk",
    4: "msd",
    5.5: "ist",
    7: "ict",
    8: "hkt sgt awst",
    9: "jst kst",
    9.5: "acst",
    10: "aest",
    10.5: "acdt",
    11: "aedt",
    12: "nzst",
    13: "nzdt",
}
_ZONES: Final = {name: hours for hours, names in _ZONES_BY_HOURS.items() for name in names.split()}
_EPOCH_DAY: Final = date(1970, 1, 1).toordinal()


def parse_time_ms(text: str) -> int | None:
    """Parse a Date field into milliseconds since the Unix epoch, or return None if it is
    invalid.
    """
    parsed = parse_local_time_and_offset(text)
    return parsed and parsed[0] - parsed[1] * 1000


def parse_local_time_ms(text: str) -> int | None:
    """Parse a Date field into milliseconds since the Unix epoch, as if its time zone were UTC.

    Return None if the text is not a date.
    """
    parsed = parse_local_time_and_offset(text)
    return parsed and parsed[0]


def parse_local_time_and_offset(text: str) -> tuple[int, int] | None:
    """Parse a date into its local time in milliseconds and its UTC offset in seconds, or None."""
    match = _STANDARD_DATE.match(text)
    if match is None:
        return _parse_nonstandard(text.translate(_REMOVE_PARENTHESES))
    day, name, year, hour, minute, second, sign, hours, minutes = match.groups()
    month = _MONTHS.get(name.lower())
    offset_s = int(hours) * 3600 + int(minutes) * 60 if sign else 0
    clock = int(hour), int(minute), int(second or 0)
    return _compute_local_time(
        int(year), month, int(day), clock, -offset_s if sign == "-" else offset_s
    )


def _parse_nonstandard(text: str) -> tuple[int, int] | None:
    clock = _CLOCK.search(text) or _DOTTED_CLOCK.search(text)
    if clock is None:
        return None
    hour, minute, second = int(clock[1]), int(clock[2]), int(clock[3] or 0)
    if clock[4]:
        hour = hour % 12 + 12 * (clock[4] in "Pp")
    before, after = text[: clock.start()], text[clock.end() :]
    offset_s = 0
    offset = _OFFSET.search(after)
    if offset is not None:
        offset_s = int(offset[2]) * 3600 + int(offset[3] or 0) * 60
        offset_s = -offset_s if offset[1] == "-" else offset_s
        after = after[: offset.start()] + " " + after[offset.end() :]
    else:
        after = _LONG_ZONE.sub(lambda zone_match: f"{zone_match[1][0]}{zone_match[2][0]}T", after)
        zone_hours = (_ZONES.get(word.lower()) for word in _WORD.findall(after))
        offset_s = int(next((each for each in zone_hours if each is not None), 0) * 3600)
        offset_s += 3600 * (" DST" in after)
    day = _parse_day(f"{before} {after}")
    return day and _compute_local_time(*day, (hour, minute, second), offset_s)


def _parse_day(text: str) -> tuple[int, int, int] | None:
    """Parse the year, month and day from a date whose time and time zone have been removed."""
    iso = _ISO_DAY.search(text)
    if iso is not None:
        return int(iso[1]), int(iso[2]), int(iso[3])
    if numeric := _YEAR_LAST.search(text):
        first, second = int(numeric[1]), int(numeric[3])
        if numeric[2] == "." or first > 12 or first == second:
            return int(numeric[4]), second, first
        return (int(numeric[4]), first, second) if second > 12 else None  # 2/3/2010 is ambiguous.
    words = _WORD.findall(text.lower())
    months = [each for word in words if (each := _MONTHS.get(word[:4]) or _MONTHS.get(word[:3]))]
    # "mardi" and "martes" are not March.
    is_tuesday = len(months) > 1 and words[0].startswith("mar")
    month = months[is_tuesday] if months else None
    numbers = _NUMBER.findall(text)
    if month is None or len(numbers) < 2:
        return None
    day, year = numbers[:2]
    if int(day) > 31:
        day, year = year, day
    full_year = int(year[-3:] if len(year) > 4 else year)  # Y2K bugs wrote 2000 as 19100 or 0100.
    if len(year) < 4 or 100 <= full_year < 200:  # RFC 5322 section 4.3
        full_year += 2000 if full_year < 50 else 1900
    return full_year, month, int(day)


def _compute_local_time(
    year: int, month: int | None, day: int, clock: tuple[int, int, int], offset_s: int
) -> tuple[int, int] | None:
    hour, minute, second = clock
    if not (0 < year <= 9999 and month and 1 <= month <= 12 and 1 <= day <= 31):
        return None
    if not (hour < 24 and minute < 60 and second <= 60 and abs(offset_s) < OFFSET_MAX_S):
        return None
    # As in calendar.timegm, an excess day or a leap second carries over into the next unit.
    days = date(year, month, 1).toordinal() - _EPOCH_DAY + day - 1
    return (((days * 24 + hour) * 60 + minute) * 60 + second) * 1000, offset_s
