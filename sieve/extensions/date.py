"""The tests `date` and `currentdate` (RFC 5260 sections 4 and 5)."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime, timedelta
from typing import Final

from mailraft.mime.dates import MONTH_ABBREVIATIONS, parse_local_time_and_offset
from mailraft.sieve.call import Call
from mailraft.sieve.definitions import Definition, Extension, Kind, Parameter, Tag
from mailraft.sieve.errors import quote
from mailraft.sieve.field_selection import INDEX_TAGS, compile_index
from mailraft.sieve.matching import KEYS, MATCH_TAGS, Matcher
from mailraft.sieve.runtime import Condition, SieveRuntime

_HEADER_NAME: Final = Parameter("header name", Kind.STRING)
_DATE_PART: Final = Parameter("date part", Kind.STRING)
_ZONE_TAG: Final = Tag(":zone", Kind.STRING, group="zone")
_ORIGINAL_ZONE_TAG: Final = Tag(":originalzone", group="zone")

_ZONE: Final = re.compile(r"([+-])([0-9]{2})([0-9]{2})")
_LATE_DAY: Final = re.compile(r"(?<![0-9:])(?:29|30|31)[ -]+[A-Za-z]{3}")
_DATE_MAX_CHARS: Final = 256
_STEPS_PER_TEST: Final = 20
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_JULIAN_EPOCH_DAY: Final = date(1858, 11, 17).toordinal()  # Day 0 of the Modified Julian Day.
_WEEKDAYS: Final = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")


def _format_zone(offset_s: int, separator: str = "") -> str:
    hours, minutes = divmod(abs(offset_s) // 60, 60)
    return f"{'-' if offset_s < 0 else '+'}{hours:02}{separator}{minutes:02}"


def _format_iso8601(local: datetime, offset_s: int) -> str:
    zone = _format_zone(offset_s, ":") if offset_s else "Z"
    return f"{local.date()}T{local.time()}{zone}"


def _format_std11(local: datetime, offset_s: int) -> str:
    day = f"{local.day:02} {MONTH_ABBREVIATIONS[local.month - 1]} {local.year:04}"
    return f"{_WEEKDAYS[local.weekday()]}, {day} {local.time()} {_format_zone(offset_s)}"


# Each function receives the local time and its offset from UTC. The offset is separate, because
# `datetime` does not accept all offsets that mail can have.
_FORMATTERS: Final[Mapping[str, Callable[[datetime, int], str]]] = {
    "year": lambda local, _: f"{local.year:04}",
    "month": lambda local, _: f"{local.month:02}",
    "day": lambda local, _: f"{local.day:02}",
    "date": lambda local, _: str(local.date()),
    "julian": lambda local, _: str(local.toordinal() - _JULIAN_EPOCH_DAY),
    "hour": lambda local, _: f"{local.hour:02}",
    "minute": lambda local, _: f"{local.minute:02}",
    "second": lambda local, _: f"{local.second:02}",
    "time": lambda local, _: str(local.time()),
    "iso8601": _format_iso8601,
    "std11": _format_std11,
    "zone": lambda _, offset_s: _format_zone(offset_s),
    "weekday": lambda local, _: str(local.isoweekday() % 7),
}


def _compile_date(call: Call) -> Condition:
    get_name = call.string(_HEADER_NAME.name).get
    index = compile_index(call)

    def read_field(runtime: SieveRuntime) -> tuple[int, int] | None:
        values = runtime.message.header.get_values(get_name(runtime))
        selected = range(len(values))[index]
        return _parse_field(values[selected[0]]) if selected else None

    return _compile_comparison(call, read_field)


def _compile_currentdate(call: Call) -> Condition:
    return _compile_comparison(call, lambda runtime: (int(runtime.context.time_s), 0))


def _compile_comparison(
    call: Call, read_time: Callable[[SieveRuntime], tuple[int, int] | None]
) -> Condition:
    """Compile a test of the time since the epoch and the original offset, both in seconds."""
    matcher = Matcher(call)
    part, zone = call.string(_DATE_PART.name), call.string(_ZONE_TAG.name)
    # These are only warnings, because scripts that Pigeonhole accepted must keep compiling.
    if part.constant is not None and part.constant.lower() not in _FORMATTERS:
        call.warn(f"unknown date part {quote(part.constant)}; the test is false", _DATE_PART.name)
    if call.has(":zone") and zone.constant is not None and not _ZONE.fullmatch(zone.constant):
        cause = f"the zone {quote(zone.constant)} is not +hhmm or -hhmm; the local zone is used"
        call.warn(cause, ":zone")
    keeps_zone = call.has(_ORIGINAL_ZONE_TAG.name)

    def compare(runtime: SieveRuntime) -> bool:
        runtime.charge(_STEPS_PER_TEST)
        format_part = _FORMATTERS.get(part.get(runtime).lower())
        if format_part is None:
            return False
        if (parsed := read_time(runtime)) is None:
            return matcher.test(runtime, ())
        time_s, offset_s = parsed
        try:
            if not keeps_zone:
                offset_s = _find_offset_s(runtime, zone.get(runtime), time_s)
            local = _EPOCH + timedelta(seconds=time_s + offset_s)
        except OverflowError:  # The year is outside of 1 to 9999 in this zone.
            return matcher.test(runtime, ())
        return matcher.test(runtime, (format_part(local, offset_s),))

    return compare


def _parse_field(value: str) -> tuple[int, int] | None:
    # The date of a Received field follows its last semicolon.
    text = value[-_DATE_MAX_CHARS:].rpartition(";")[2]
    if (parsed := parse_local_time_and_offset(text)) is None:
        return None
    local_s, offset_s = parsed[0] // 1000, parsed[1]
    # The parser carries a day such as 30 February into the next month, but here it is invalid.
    day = _EPOCH.toordinal() + local_s // 86_400
    if day > date.max.toordinal() or (date.fromordinal(day).day <= 3 and _LATE_DAY.search(text)):
        return None
    return local_s - offset_s, offset_s


def _find_offset_s(runtime: SieveRuntime, zone: str, time_s: int) -> int:
    if match := _ZONE.fullmatch(zone):
        return (int(match[2]) * 60 + int(match[3])) * (-60 if match[1] == "-" else 60)
    # Daylight saving time applies as it did at that time, not as it does during the delivery.
    local = (_EPOCH + timedelta(seconds=time_s)).astimezone(runtime.context.time_zone)
    return int((local.utcoffset() or timedelta()).total_seconds())


DATE: Final = Extension(
    "date",
    tests=(
        Definition(
            "date",
            _compile_date,
            (_HEADER_NAME, _DATE_PART, KEYS),
            (*MATCH_TAGS, *INDEX_TAGS, _ZONE_TAG, _ORIGINAL_ZONE_TAG),
        ),
        Definition(
            "currentdate", _compile_currentdate, (_DATE_PART, KEYS), (*MATCH_TAGS, _ZONE_TAG)
        ),
    ),
)
