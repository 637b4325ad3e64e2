"""Divides a report into its explanation, its machine-readable fields and the returned header.

The parts of the returned message are not read, because it may itself be a report about other mail.
`parts.parse_parts` is not used because its limits are far higher than a report needs, and anybody
can send one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from mailraft.mime import charsets, fields, returned_header
from mailraft.mime.html_lines import convert_to_lines
from mailraft.mime.multipart import split_multipart
from mailraft.mime.transfer import decode_body

HEADER_MAX_BYTES: Final = 64 * 1024
_TEXT_MAX_BYTES: Final = 128 * 1024  # This limit applies to all text parts together.
_PARTS_MAX: Final = 16
_LEVELS_MAX: Final = 3
_DELIMITERS_MAX: Final = 64
_MIME_FIELDS: Final = ("content-type", "content-transfer-encoding")
_STATUS_TYPES: Final = ("message/delivery-status", "message/global-delivery-status")
_RETURNED_TYPES: Final = (
    "message/rfc822",
    "message/rfc822-headers",
    "message/global",
    "message/global-headers",
    "text/rfc822-header",
    "text/rfc822-headers",
)
_FIRST_DELIMITER: Final = re.compile(rb"\n--(\S{1,200}+)\r?\ncontent-", re.IGNORECASE)


@dataclass(slots=True)
class ReportParts:
    """The decoded sections of a report. A section that the report lacks is empty."""

    explanation: str = ""
    status: bytes = b""  # This is the content of message/delivery-status.
    feedback: bytes = b""  # This is the content of message/feedback-report.
    returned: str = ""  # This is the beginning of the returned message.
    is_disposition: bool = False  # A read receipt (RFC 8098) concerns mail that has arrived.


class _Leaf(NamedTuple):
    media_type: str
    charset: str
    encoding: str
    body: bytes

    def decode(self, max_bytes: int | None = None) -> bytes:
        return decode_body(self.body[:max_bytes], self.encoding)


def split_report(raw: bytes) -> ReportParts:
    """Return the sections of a message, or of its beginning."""
    parts = ReportParts()
    texts: list[_Leaf] = []
    for leaf in islice(_list_leaves(raw, 0), _PARTS_MAX):
        if leaf.media_type in _STATUS_TYPES:
            parts.status = parts.status or leaf.decode()
        elif leaf.media_type == "message/feedback-report":
            parts.feedback = leaf.decode(HEADER_MAX_BYTES)
        elif leaf.media_type.endswith("disposition-notification"):
            parts.is_disposition = True
        elif leaf.media_type in _RETURNED_TYPES:
            returned = leaf.decode(HEADER_MAX_BYTES).decode(errors="replace")
            parts.returned = parts.returned or returned.replace("\r\n", "\n").lstrip("\n").rstrip()
        elif leaf.media_type.startswith("text/") and not parts.returned:
            texts.append(leaf)
    text = _join_texts(texts)
    offset = returned_header.find_start(text)
    parts.explanation = text[:offset]
    parts.returned = parts.returned or text[offset:]
    return parts


def _list_leaves(raw: bytes, level: int) -> Iterator[_Leaf]:
    header, offset = fields.read_header(raw, 0, min(len(raw), HEADER_MAX_BYTES), _MIME_FIELDS)
    content_type = header.fields.get("content-type", [""])[0]
    media_type, parameter_text = fields.split_value(content_type)
    if media_type.startswith("multipart/"):
        if level == _LEVELS_MAX:
            return
        boundary = fields.find_boundary(parameter_text)
        if not boundary and (delimiter := _FIRST_DELIMITER.search(raw, 0, HEADER_MAX_BYTES)):
            boundary = delimiter[1]  # A wrongly folded Content-Type loses its parameter.
        ranges = list(split_multipart(raw, boundary, offset, len(raw), _DELIMITERS_MAX))
        for start, end in ranges[:_PARTS_MAX]:
            yield from _list_leaves(raw[start:end], level + 1)
        if ranges:
            return
        media_type = ""  # If the boundary never occurs, the body is read as text.
    charset = fields.parse_parameters(parameter_text).get("charset", "")
    encoding = fields.split_value(header.fields.get("content-transfer-encoding", [""])[0])[0]
    yield _Leaf(media_type or "text/plain", charset, encoding, raw[offset:])


def _join_texts(leaves: list[_Leaf]) -> str:
    """Return the plain text of a report, or else the text of its HTML."""
    plain = [each for each in leaves if each.media_type != "text/html"]
    remaining_bytes = _TEXT_MAX_BYTES
    texts = []
    for leaf in plain or leaves:
        text = charsets.decode_with_guess(leaf.decode(remaining_bytes), leaf.charset)
        texts.append(text if plain else convert_to_lines(text))
        remaining_bytes = max(remaining_bytes - len(leaf.body), 0)
    return "\n".join(texts).replace("\r\n", "\n")
