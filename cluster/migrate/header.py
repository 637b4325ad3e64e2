"""A few fields of a message's header, and when it was received: what files do not say otherwise."""

from __future__ import annotations

import re

from mailraft.mime import dates

HEADER_MAX_BYTES = 256 * 1024  # looked at
DATE_MAX_CHARS = 256

_EMPTY_LINE = re.compile(rb"\r?\n")
_END = re.compile(rb"\n\r?\n")
_FIELD = re.compile(rb"^([!-9;-~]+)[ \t]*:(.*(?:\n[ \t].*)*)", re.MULTILINE)


def end_of(data: bytes, start: int = 0) -> int:
    """Where the text of a message begins. Without an empty line all is header."""
    if empty := _EMPTY_LINE.match(data, start):
        return empty.end()
    found = _END.search(data, start, start + HEADER_MAX_BYTES)
    return found.end() if found else min(len(data), start + HEADER_MAX_BYTES)


def fields(raw: bytes) -> dict[bytes, bytes]:
    """The header's fields, the first of each name, which is in lower case. Values are unfolded."""
    if b"\n" not in raw:
        raw = raw[:HEADER_MAX_BYTES].replace(b"\r", b"\n")
    found: dict[bytes, bytes] = {}
    for match in _FIELD.finditer(raw, 0, end_of(raw)):
        found.setdefault(match[1].lower(), match[2].translate(None, b"\r\n").strip())
    return found


def received_ms(header: dict[bytes, bytes]) -> int | None:
    """Returns the time of the newest Received field, else that of the Date field, else None."""
    for name in (b"received", b"date"):
        text = header.get(name, b"").rpartition(b";")[2].decode("latin-1")
        if (time_ms := dates.time_ms(text[:DATE_MAX_CHARS])) is not None:
            return time_ms
    return None
