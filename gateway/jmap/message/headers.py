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
from mailraft.mime.fields import BYTE_ORDER_MARK, FIELDS_MAX, decode_value
from mailraft.mime.raw_fields import locate_fields
from mailraft.mime.steps import run_steps

# This matches a message ID or a URL, which may have UTF-8 (RFC 6532 section 3.2).
BRACKETED_ITEM: Final = re.compile(r"[^\s<>\x00-\x1f\x7f-\x9f]+")
# A draft may have an incomplete address, but it must not end its angle brackets.
NOT_IN_ADDRESS: Final = re.compile(r"[<>\x00-\x1f\x7f]")
_PROPERTY: Final = re.compile(r"header:([!-9;-~]{1,200})(?::as([A-Za-z]+))?(:all)?")
_URL: Final = re.compile(r"\([^()]*\)|<([^<>]+)>")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_BARE_CR: Final = re.compile(rb"\r(?!\n)")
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
# Unlike RFC 8621, every field also has the form Text, which Twake Mail uses throughout.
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
    if form not in ("Raw", "Text", *_ALLOWED_FORMS.get(match[1].lower(), _PARSERS)):
        return None
    return HeaderProperty(match[1], form, bool(match[3]))


def is_text_field(name: str) -> bool:
    """Return whether a field is free text, all of which may be written as encoded words."""
    return "Text" in _ALLOWED_FORMS.get(name.lower(), _PARSERS)


class HeaderForms:
    """The fields of one header, which are split and decoded like those of a stored envelope.

    `charset` applies to text that is not UTF-8. `count_output` receives the size of each value that
    is read.
    """

    def __init__(self, header: bytes, charset: str, count_output: Callable[[int], None]) -> None:
        header = _BARE_CR.sub(b"\r\n", header.removeprefix(BYTE_ORDER_MARK)).replace(b"\0", b"")
        self._charset = charset
        self._count_output = count_output
        self._size_bytes = len(header)
        self._fields: list[JsonObject] = []
        self._values: dict[str, list[bytes]] = {}
        for _, start, end in islice(locate_fields(header), FIELDS_MAX):
            line = header[start:end].removesuffix(b"\n").removesuffix(b"\r")
            name, _, value = line.partition(b":")
            field_name = name.decode().strip()
            self._fields.append({"name": field_name, "value": value.decode(errors="replace")})
            self._values.setdefault(field_name.lower(), []).append(value)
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
            return [self._parse(each, wanted) for each in values]
        if not values:
            return None
        value = self._parse(values[-1], wanted)
        # An envelope does not tell an address field without any entry from an absent one.
        if value == [] and not _list_addresses(self._decode(values[-1])):
            return None
        return value

    def _decode(self, raw: bytes) -> str:
        return decode_value(_unfold(raw.decode(errors="surrogateescape")), self._charset)

    def _parse(self, raw: bytes, wanted: HeaderProperty) -> Any:
        if wanted.form == "Raw":
            return raw.decode(errors="replace")
        parse = _PARSERS[wanted.form]
        if (wanted.field.lower(), wanted.form) == ("in-reply-to", "MessageIds"):
            parse = _parse_in_reply_to
        value = parse(self._decode(raw))
        self._count_output(_estimate_overhead_bytes(value))
        return value


def needs_charset(header: bytes) -> bool:
    """Return whether the text of a header depends on a charset that the body may declare."""
    return b"\x1b" in header or header.decode(errors="replace").encode() != header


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
    except OverflowError, ValueError:
        return None
    return local.replace(tzinfo=zone).isoformat().replace("+00:00", "Z")


def _format_address(name: str, local_part: str, domain: str | None) -> JsonObject:
    # A reply must be able to repeat the address. Removing a character could yield another one.
    local_part = NOT_IN_ADDRESS.sub("\ufffd", local_part)
    domain = NOT_IN_ADDRESS.sub("\ufffd", domain or "")
    if domain and _NEEDS_QUOTES.search(local_part):
        escaped = local_part.replace("\\", "\\\\").replace('"', '\\"')
        local_part = f'"{escaped}"'
    email = f"{local_part}@{domain}" if domain else local_part
    return {"name": normalize_text(name).strip() or None, "email": email}


def _unfold(raw: str) -> str:
    return raw.replace("\r", "").replace("\n", "")


def _parse_in_reply_to(text: str) -> list[str] | None:
    return _select_ids(message_ids.parse_in_reply_to(text))


def _select_ids(ids: Iterable[str]) -> list[str] | None:
    """Return the IDs that a reply can repeat."""
    return list(filter(BRACKETED_ITEM.fullmatch, ids)) or None


def _list_addresses(text: str) -> list[addresses.ParsedAddress]:
    parsed, is_truncated = addresses.parse_addresses(text)
    if not is_truncated:
        return parsed
    steps = addresses.parse_undecoded(
        text.encode(errors="replace"), _ADDRESSES_MAX, _ADDRESS_FIELD_MAX_BYTES
    )
    return [
        (
            decode_words(each.name.decode(errors="replace")),
            each.local_part.decode(errors="replace"),
            "" if each.is_group_marker else each.domain.decode(errors="replace") or None,
        )
        for each in run_steps(steps)
    ]


def _parse_groups(text: str) -> list[JsonObject]:
    groups: list[JsonObject] = []
    is_open = False
    for name, local_part, domain in _list_addresses(text):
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
    "Text": lambda text: normalize_text(decode_words(text)),
    "Addresses": lambda text: format_addresses(_list_addresses(text)),
    "GroupedAddresses": _parse_groups,
    "MessageIds": lambda text: _select_ids(message_ids.parse_ids(text)),
    "Date": parse_date,
    "URLs": lambda text: ["".join(each.split()) for each in _URL.findall(text) if each] or None,
}
