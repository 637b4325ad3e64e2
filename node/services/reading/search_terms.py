"""Converts the terms of a search string, such as `from:anna`, into the conditions of a filter."""

from __future__ import annotations

import calendar
import datetime as dt
import re
from collections.abc import Callable, Sequence
from typing import Final

from mailraft.common import dates
from mailraft.node.mailstore.errors import bad_field_error
from mailraft.node.services.reading import search_syntax
from mailraft.v1 import search_pb2 as pb
from mailraft.v1.search_pb2 import MessageFilter

_ADDRESS_FIELDS: Final = {
    "from": pb.TEXT_FIELD_FROM,
    "to": pb.TEXT_FIELD_TO,
    "cc": pb.TEXT_FIELD_CC,
    "bcc": pb.TEXT_FIELD_BCC,
}
_TEXT_FIELDS: Final = {
    **_ADDRESS_FIELDS,
    "": pb.TEXT_FIELD_ANY,
    "subject": pb.TEXT_FIELD_SUBJECT,
    "body": pb.TEXT_FIELD_BODY,
}
_HEADERS: Final = {
    "list": "list-id",
    "deliveredto": "delivered-to",
    **dict.fromkeys(("rfc822msgid", "mid", "id"), "message-id"),
}
_LOWER_BOUNDS: Final = ("after", "since", "newer", "newer_than")
_UPPER_BOUNDS: Final = ("before", "older", "older_than")
_TIME_FIELDS: Final = (*_LOWER_BOUNDS, *_UPPER_BOUNDS, "on", "date")
_SIZE_FIELDS: Final = ("larger", "size", "smaller")
_OTHER_FIELDS: Final = ("in", "folder", "is", "has", "keyword", "tag", "label", "filename")
_FIELDS: Final = frozenset((*_TEXT_FIELDS, *_HEADERS, *_TIME_FIELDS, *_SIZE_FIELDS, *_OTHER_FIELDS))

_EVERYTHING: Final = MessageFilter(size_min_bytes=0)
_NOTHING: Final = MessageFilter(size_below_bytes=0)
_WITH_ATTACHMENT: Final = MessageFilter(has_attachment=True)
_STATE_KEYWORDS: Final = {
    "read": "$seen",
    "seen": "$seen",
    "flagged": "$flagged",
    "starred": "$flagged",
    "answered": "$answered",
    "replied": "$answered",
    "draft": "$draft",
    "forwarded": "$forwarded",
    "important": "$important",
}
_STATES: Final = {
    **{name: MessageFilter(has_keyword=each) for name, each in _STATE_KEYWORDS.items()},
    **{f"un{name}": MessageFilter(not_keyword=each) for name, each in _STATE_KEYWORDS.items()},
    "deleted": MessageFilter(deleted=True),
    "attachment": _WITH_ATTACHMENT,
}
_MAILBOX_STATES: Final = ("inbox", "sent", "spam", "junk", "trash", "snoozed")

_SIZE: Final = re.compile(r"(\d{1,10}(?:\.\d{1,3})?)(?:([kmg])i?)?b?", re.ASCII)
_UNIT_BYTES: Final = {None: 1, "k": 2**10, "m": 2**20, "g": 2**30}
_AGE: Final = re.compile(r"(\d{1,4})(d|days?|w|weeks?|m|months?|y|years?)", re.ASCII)
_YEAR_OR_MONTH: Final = re.compile(r"(\d{4})(?:[-/](\d\d?))?", re.ASCII)
_UNIX_TIME: Final = re.compile(r"@?(\d{9,11})", re.ASCII)
_YEARS: Final = range(1900, 9999)


class SearchTranslator:
    """Translates search strings for one account.

    `now` is in the user's time zone. `find_mailboxes` returns the IDs of the mailboxes that a name
    stands for.
    """

    def __init__(
        self, account_id: str, now: dt.datetime, find_mailboxes: Callable[[str], Sequence[str]]
    ) -> None:
        self._account_id = account_id
        self._now = now
        self._find_mailboxes = find_mailboxes
        self.has_relative_date = False

    def translate(self, text: str) -> MessageFilter:
        """Return the filter for a search string, which must not be changed. Raises BAD_FIELD."""
        return search_syntax.parse(text, _FIELDS, _TEXT_FIELDS, self._build_term) or _EVERYTHING

    def _build_term(self, field: str, value: str) -> MessageFilter:
        if field in _ADDRESS_FIELDS and value.lower() == "me":
            value = self._account_id
        if field in _TEXT_FIELDS:
            return _match_text(_TEXT_FIELDS[field], value)
        if field == "id" and "@" not in value:  # This is more likely a ticket number.
            return _match_text(pb.TEXT_FIELD_ANY, f"id:{value}")
        if field in _HEADERS:
            return MessageFilter(header=pb.HeaderMatch(name=_HEADERS[field], value=value))
        try:
            return self._build_property(field, value.lower())
        except ValueError as error:
            raise bad_field_error(f"search: {field}:{value[:64]} is invalid: {error}") from None

    def _build_property(self, field: str, value: str) -> MessageFilter:
        if field in _TIME_FIELDS:
            return MessageFilter(received=self._parse_range(field, value))
        if field in _SIZE_FIELDS:
            return _match_size(field, value)
        match field:
            case "in" | "folder":
                condition = self._match_mailbox(value)
            case "is":
                condition = self._match_state(value)
            case "has":
                if value not in ("attachment", "attachments"):
                    raise ValueError("use has:attachment")
                condition = _WITH_ATTACHMENT
            case "filename":
                both = [_WITH_ATTACHMENT, _match_text(pb.TEXT_FIELD_WHOLE, value)]
                condition = MessageFilter(all_of=pb.FilterList(filters=both))
            case "keyword":
                condition = MessageFilter(has_keyword=value)
            case _:
                keyword = MessageFilter(has_keyword=value)
                condition = _match_any([keyword, _STATES.get(value), *self._list_mailboxes(value)])
        return condition

    def _match_state(self, value: str) -> MessageFilter:
        if value in _MAILBOX_STATES:
            return self._match_mailbox(value)
        if value not in _STATES:
            raise ValueError(f"use one of unread, {', '.join(_STATE_KEYWORDS)}, deleted")
        return _STATES[value]

    def _match_mailbox(self, name: str) -> MessageFilter:
        if name in ("anywhere", "all"):
            return _EVERYTHING
        return _match_any(self._list_mailboxes(name))

    def _list_mailboxes(self, name: str) -> list[MessageFilter]:
        return [MessageFilter(in_mailbox_id=each) for each in self._find_mailboxes(name)]

    def _parse_range(self, field: str, value: str) -> pb.TimeRange:
        if field.endswith("_than") and not _AGE.fullmatch(value):
            raise ValueError("enter an age such as 3d, 2w, 6m or 1y")
        if field in _LOWER_BOUNDS:
            return pb.TimeRange(from_ms=self._parse_period(value).start)
        if field in _UPPER_BOUNDS:
            return pb.TimeRange(below_ms=self._parse_period(value).start)
        first, separator, last = value.partition("..")
        if not separator:
            last = first
        return pb.TimeRange(
            from_ms=self._parse_period(first).start if first else None,
            below_ms=self._parse_period(last).stop if last else None,
        )

    def _parse_period(self, text: str) -> range:
        """Return the milliseconds of the second, day, month or year that a text names."""
        if match := _UNIX_TIME.fullmatch(text):
            start_ms = int(match[1]) * 1000
            return range(start_ms, start_ms + 1000)
        if match := _YEAR_OR_MONTH.fullmatch(text):
            first = dt.date(int(match[1]), int(match[2] or 1), 1)
            end = _add_months(first, 1 if match[2] else 12)
        else:
            first = self._parse_day(text)
            end = first + dt.timedelta(days=1)
        return range(self._to_ms(first), self._to_ms(end))

    def _parse_day(self, text: str) -> dt.date:
        # An age counts whole days, so that all pages of a search use the same cached list.
        today = self._now.date()
        age = _AGE.fullmatch(text)
        if age or text.isalpha():
            self.has_relative_date = True
        if not age:
            return dates.parse_day(text, today, _YEARS)
        count = int(age[1])
        unit = age[2][0]
        if unit in "dw":
            return today - dt.timedelta(days=count * (7 if unit == "w" else 1))
        return _add_months(today, -count * (12 if unit == "y" else 1))

    def _to_ms(self, day: dt.date) -> int:
        return int(dt.datetime.combine(day, dt.time(), self._now.tzinfo).timestamp()) * 1000


def _add_months(day: dt.date, months: int) -> dt.date:
    year, month = divmod(day.year * 12 + day.month - 1 + months, 12)
    _, last_day = calendar.monthrange(year, month + 1)
    return dt.date(year, month + 1, min(day.day, last_day))


def _match_text(field: pb.TextField.ValueType, value: str) -> MessageFilter:
    return MessageFilter(text=pb.TextMatch(field=field, value=value))


def _match_any(conditions: Sequence[MessageFilter | None]) -> MessageFilter:
    return search_syntax.combine("any_of", conditions) or _NOTHING


def _match_size(field: str, value: str) -> MessageFilter:
    match = _SIZE.fullmatch(value)
    if match is None:
        raise ValueError("enter a size such as 2000, 500k or 10M")
    size_bytes = int(float(match[1]) * _UNIT_BYTES[match[2]])
    if field == "smaller":
        return MessageFilter(size_below_bytes=size_bytes)
    return MessageFilter(size_min_bytes=size_bytes + 1)
