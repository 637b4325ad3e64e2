"""Reads header fields in their parsed forms (RFC 8621 sections 4.1.2 and 4.1.3)."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta, timezone
from itertools import islice
from typing import Any, Final, NamedTuple

from mailraft.gateway.jmap.core.values import EPOCH, JsonObject
from mailraft.mime import addresses, dates, message_ids
from mailraft.mime.encoded_words import decode_words
from mailraft.mime.fields import FIELDS_MAX
from mailraft.mime.raw_fields import locate_fields
from mailraft.mime.steps import run_steps

_PROPERTY: Final = re.compile(r"header:([!-9;-~]{1,200})(?::as([A-Za-z]+))?(:all)?")
_URL: Final = re.compile(r"\([^()]*\)|<([^<>]+)>")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_NEEDS_QUOTES: Final = re.compile(r'[\s"(),:;<>@\[\\\]]')
_ADDRESSES_MAX: Final = 2_000
_ADDRESS_FIELD_MAX_BYTES: Final = 256 * 1024
_NORMALIZED_MAX_CHARS: Final = 4_096  # Normalization can take quadratic time.
# A few bytes of a header can become a value that takes about this much memory.
_OBJECT_BYTES: Final = 256
_ITEM_BYTES: Final = 64
_ADDRESS_FIELDS: Final = ("from", "sender", "reply-to", "to", "cc", "bcc")
_LIST_FIELDS: Final = ("help", "unsubscribe", "subscribe", "post", "owner", "archive")
# A field of RFC 5322 or RFC 2369 has only these forms besides Raw. Any other field has all.
_ALLOWED_FORMS: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("subject", "comments", "keywords"), ("Text",)),
    **dict.fromkeys(_ADDRESS_FIELDS, ("Addresses", "GroupedAddresses")),
    **{f"resent-{each}": ("Addresses", "GroupedAddresses") for each in _ADDRESS_FIELDS},
    **dict.fromkeys(("message-id", "resent-message-id"), ("MessageIds",)),
    **dict.fromkeys(("in-reply-to", "references"), ("MessageIds",)),
    **dict.fromkeys(("date", "resent-date"), ("Date",)),
    **{f"list-{each}": ("URLs",) for each in _LIST_FIELDS},
    **dict.fromkeys(("received", "return-path"), ()),
}


class HeaderProperty(NamedTuple):
    """A property that stands for the last field with a name, or for all of them."""

    field: str
    form: str
    is_all: bool = False


CONVENIENCE_PROPERTIES: Final = {
    "messageId": HeaderProperty("Message-ID", "MessageIds"),
    "inReplyTo": HeaderProperty("In-Reply-To", "MessageIds"),
    "references": HeaderProperty("References", "MessageIds"),
    "sender": HeaderProperty("Sender", "Addresses"),
    "from": HeaderProperty("From", "Addresses"),
    "to": HeaderProperty("To", "Addresses"),
    "cc": HeaderProperty("Cc", "Addresses"),
    "bcc": HeaderProperty("Bcc", "Addresses"),
    "replyTo": HeaderProperty("Reply-To", "Addresses"),
    "subject": HeaderProperty("Subject", "Text"),
    "sentAt": HeaderProperty("Date", "Date"),
}


def parse_property(name: str) -> HeaderProperty | None:
    """Parse a name such as `header:To:asAddresses:all`, or return None if it is invalid."""
    match = _PROPERTY.fullmatch(name)
    if match is None:
        return None
    form = match[2] or "Raw"
    if form != "Raw" and form not in _ALLOWED_FORMS.get(match[1].lower(), _PARSERS):
        return None
    return HeaderProperty(match[1], form, bool(match[3]))


class HeaderForms:
    """The fields of one header. `count_output` receives the size of each value that is read."""

    def __init__(self, header: bytes, count_output: Callable[[int], None]) -> None:
        self._count_output = count_output
        self._size_bytes = len(header)
        self._fields: list[JsonObject] = []
        self._values: dict[str, list[str]] = {}
        for _, start, end in islice(locate_fields(header), FIELDS_MAX):
            line = header[start:end].replace(b"\0", b"").decode(errors="replace")
            name, colon, value = line.removesuffix("\n").removesuffix("\r").partition(":")
            if colon:
                self._fields.append({"name": name.strip(), "value": value})
                self._values.setdefault(name.strip().lower(), []).append(value)
        count_output(len(header) + _OBJECT_BYTES * len(self._fields))

    def read(self, name: str) -> Any:
        """Return the value of `headers`, of a convenience property or of a `header:` property."""
        if name == "headers":
            self._count_output(self._size_bytes + 32 * len(self._fields))
            return self._fields
        wanted = CONVENIENCE_PROPERTIES.get(name) or parse_property(name)
        assert wanted is not None
        values = self._values.get(wanted.field.lower(), [])
        self._count_output(len(name) + sum(len(each) + 8 for each in values))
        if wanted.is_all:
            return [self._parse(each, wanted.form) for each in values]
        return self._parse(values[-1], wanted.form) if values else None

    def _parse(self, raw: str, form: str) -> Any:
        value = _PARSERS[form](raw)
        self._count_output(_estimate_overhead_bytes(value))
        return value


def _estimate_overhead_bytes(value: object) -> int:
    """Return the memory that a parsed value takes in addition to its text."""
    if isinstance(value, list):
        return _ITEM_BYTES * len(value) + sum(map(_estimate_overhead_bytes, value))
    if isinstance(value, dict):
        return _OBJECT_BYTES + sum(map(_estimate_overhead_bytes, value.values()))
    return 0


def normalize_text(text: str) -> str:
    """Return decoded text without control characters, in Normalization Form C."""
    text = _CONTROL.sub("", text)
    return unicodedata.normalize("NFC", text) if len(text) <= _NORMALIZED_MAX_CHARS else text


def format_addresses(parsed: Iterable[addresses.ParsedAddress]) -> list[JsonObject]:
    """Return the EmailAddress objects of a list, without the markers of its groups."""
    return [_format_address(*each) for each in parsed if each[2] != ""]


def parse_date(raw: str) -> str | None:
    """Return a date with the offset of its sender, or None if it is invalid."""
    parsed = dates.parse_local_time_and_offset(_unfold(raw).strip())
    if parsed is None:
        return None
    local_ms, offset_s = parsed
    try:
        local = EPOCH + timedelta(seconds=local_ms // 1000)
        zone = timezone(timedelta(seconds=offset_s))
    except (OverflowError, ValueError):
        return None
    return local.replace(tzinfo=zone).isoformat().replace("+00:00", "Z")


def _format_address(name: str, local_part: str, domain: str | None) -> JsonObject:
    if domain and _NEEDS_QUOTES.search(local_part):
        escaped = local_part.replace("\\", "\\\\").replace('"', '\\"')
        local_part = f'"{escaped}"'
    email = f"{local_part}@{domain}" if domain else local_part
    return {"name": normalize_text(name).strip() or None, "email": email}


def _unfold(raw: str) -> str:
    return raw.replace("\r", "").replace("\n", "")


def _list_addresses(raw: str) -> list[addresses.ParsedAddress]:
    parsed, is_truncated = addresses.parse_addresses(_unfold(raw))
    if not is_truncated:
        return parsed
    steps = addresses.parse_undecoded(
        _unfold(raw).encode(), _ADDRESSES_MAX, _ADDRESS_FIELD_MAX_BYTES
    )
    return [
        (
            decode_words(each.name.decode(errors="replace")),
            each.local_part.decode(errors="replace"),
            "" if each.is_group_marker else each.domain.decode(errors="replace") or None,
        )
        for each in run_steps(steps)
    ]


def _parse_groups(raw: str) -> list[JsonObject]:
    groups: list[JsonObject] = []
    is_open = False
    for name, local_part, domain in _list_addresses(raw):
        if domain == "":
            is_open = bool(local_part)
            if is_open:
                groups.append({"name": normalize_text(local_part), "addresses": []})
            continue
        if not is_open:
            groups.append({"name": None, "addresses": []})
            is_open = True
        groups[-1]["addresses"].append(_format_address(name, local_part, domain))
    return groups


_PARSERS: Final[Mapping[str, Callable[[str], Any]]] = {
    "Raw": str,
    "Text": lambda raw: normalize_text(decode_words(_unfold(raw).lstrip(" "))),
    "Addresses": lambda raw: format_addresses(_list_addresses(raw)),
    "GroupedAddresses": _parse_groups,
    "MessageIds": lambda raw: message_ids.parse_ids(_unfold(raw).strip()) or None,
    "Date": parse_date,
    "URLs": lambda raw: ["".join(each.split()) for each in _URL.findall(raw) if each] or None,
}
