"""Parses delivery status notifications (RFC 3464 and RFC 6533)."""

from __future__ import annotations

import re
from email.message import Message
from email.parser import BytesHeaderParser
from typing import Final, NamedTuple

from mailraft.mime.raw_fields import find_empty_line, locate_fields

RECIPIENTS_MAX: Final = 1_000
_PARTS_MAX: Final = 8
_HEADER_MAX_BYTES: Final = 64 * 1024
_VALUE_MAX_BYTES: Final = 2_048
_STATUS_TYPES: Final = ("message/delivery-status", "message/global-delivery-status")
_RETURNED_TYPES: Final = (
    "message/rfc822",
    "message/global",
    "message/global-headers",
    "text/rfc822-headers",
)
_EMPTY_LINES: Final = re.compile(rb"\n(?:\r?\n)+")
_ACTION: Final = re.compile(r"[a-z]+")
_MESSAGE_ID: Final = re.compile(r"<[^<>]+>")
_STATUS_CODE: Final = re.compile(r"[245]\.[0-9]{1,3}\.[0-9]{1,3}")
_UNICODE_ESCAPE: Final = re.compile(r"\\x\{(10[0-9A-Fa-f]{4}|[0-9A-Fa-f]{2,5})\}")


class ReportedRecipient(NamedTuple):
    """The fields of a report for one recipient. `action` is a word such as "failed"."""

    original_address: str
    final_address: str
    action: str
    status_code: str
    diagnostic: str


class StatusNotification(NamedTuple):
    """A report. `envelope_id` and `message_id` belong to the original message, and may be empty."""

    envelope_id: str
    message_id: str
    recipients: list[ReportedRecipient]


def parse_status_notification(raw: bytes) -> StatusNotification | None:
    """Return the report in a message or in its beginning, or None if the message is no report.

    Nested parts are not searched, because a forwarded or returned report concerns other mail.
    """
    blocks: list[dict[str, str]] = []
    message_id = ""
    for part in _split_report(raw):
        content = part.get_payload(decode=True)
        if not isinstance(content, bytes):
            continue
        if part.get_content_type() in _STATUS_TYPES:
            texts = _EMPTY_LINES.split(content.lstrip(), RECIPIENTS_MAX)
            blocks = [_read_fields(each) for each in texts]
        elif part.get_content_type() in _RETURNED_TYPES:
            value = _read_fields(content.lstrip()).get("message-id", "")
            message_id = _search(_MESSAGE_ID, value) or value
    recipients = [_parse_recipient(each) for each in blocks if "action" in each]
    if not recipients:
        return None
    return StatusNotification(blocks[0].get("original-envelope-id", ""), message_id, recipients)


def unescape_utf8_address(address: str) -> str:
    """Decode the 7-bit form of an international address (RFC 6533 section 3)."""
    return _UNICODE_ESCAPE.sub(lambda match: chr(int(match[1], 16)), address)


def _split_report(raw: bytes) -> list[Message]:
    header = Message()
    header["Content-Type"] = _read_fields(raw).get("content-type", "")
    try:
        boundary = header.get_boundary()
    except (TypeError, ValueError):  # Malformed parameters of RFC 2231 cause these errors.
        return []
    if header.get_content_type() != "multipart/report" or not boundary:
        return []
    delimiter = rb"\n--%b(?:--)?[ \t\r]*+(?:\n|\Z)" % re.escape(boundary.encode(errors="replace"))
    parts = re.split(delimiter, raw, maxsplit=_PARTS_MAX)[1:]
    return [BytesHeaderParser().parsebytes(each) for each in parts]


def _read_fields(data: bytes) -> dict[str, str]:
    """Return the first value of each field before the first empty line, by lower-case name."""
    header = data[: find_empty_line(data, 0, _HEADER_MAX_BYTES) or _HEADER_MAX_BYTES]
    values: dict[str, str] = {}
    for name, start, end in locate_fields(header):
        value = header[start:end].partition(b":")[2][:_VALUE_MAX_BYTES]
        values.setdefault(name.decode(), " ".join(value.decode(errors="replace").split()))
    return values


def _parse_recipient(fields: dict[str, str]) -> ReportedRecipient:
    return ReportedRecipient(
        _parse_address(fields.get("original-recipient", "")),
        _parse_address(fields.get("final-recipient", "")),
        _search(_ACTION, fields["action"].lower()),
        _search(_STATUS_CODE, fields.get("status", "")),
        _remove_type(fields.get("diagnostic-code", "")),
    )


def _parse_address(value: str) -> str:
    address = _remove_type(value).strip("<>")
    if value.lower().startswith("utf-8"):
        address = unescape_utf8_address(address)
    return address.encode(errors="replace").decode()  # An escape can denote a surrogate.


def _remove_type(value: str) -> str:
    return value.split(";", 1)[-1].strip()


def _search(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return match[0] if match else ""
