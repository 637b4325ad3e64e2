"""Header fields as bytes, without any decoding (RFC 5322 section 2.2).

Lines may end with CRLF or LF. Lines that are not fields are skipped. Field names are compared in
lower case.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterable, Iterator

from mailraft.mime.steps import Steps

_NAME = rb"[!-9;-~]++"
_FIELD = re.compile(rb"^((" + _NAME + rb")[ \t]*+:.*+\n?+(?:[ \t].*+\n?+)*+)", re.MULTILINE)
_FIELD_END = re.compile(rb"\n[^ \t]")
_EMPTY_LINE = re.compile(rb"\n\r?\n")
_BYTES_PER_STEP = 16 * 1024


def find_empty_line(data: bytes, start: int, max_bytes: int) -> int | None:
    """Return the offset after the first empty line within `max_bytes` of `start`, or None.

    A header never extends beyond this offset. A malformed header can end earlier, which
    `fields.find_body` detects.
    """
    if data.startswith((b"\n", b"\r\n"), start):
        return data.index(b"\n", start) + 1
    match = _EMPTY_LINE.search(data, start, start + max_bytes)
    return match.end() if match else None


def normalize_names(names: Iterable[str]) -> frozenset[bytes]:
    """Return header field names as lower-case bytes, the form in which they are compared."""
    return frozenset(name.lower().encode() for name in names if name)


def locate_fields(header: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield the lower-case name, the start offset and the end offset of each header field."""
    for field in _FIELD.finditer(header):
        yield field[2].lower(), field.start(), field.end()


def select_fields(header: bytes, names: Collection[bytes], negate: bool) -> bytes:
    """Return the header fields with the given lower-case names, followed by an empty line.

    With `negate`, return all other fields instead.
    """
    fields = [field for field, name in _FIELD.findall(header) if (name.lower() in names) != negate]
    return b"".join(fields) + b"\r\n"


def read_first_values(
    header: bytes, names: tuple[bytes, ...] | None = None
) -> Steps[dict[bytes, bytes]]:
    """Return the unfolded value of the first header field of each name, by lower-case name.

    If `names` is given, only those fields are read, which is faster.
    """
    field_start = _compile_field_start(names)
    header = b"\n" + header
    values: dict[bytes, bytes] = {}
    start = 0
    while start < len(header):
        stop = header.find(b"\n", start + _BYTES_PER_STEP)
        stop = len(header) if stop < 0 else stop
        for field in field_start.finditer(header, start, stop):
            if (name := field[1].lower()) not in values:
                end = _FIELD_END.search(header, field.end())
                value = header[field.end() : end.start() if end else None]
                values[name] = value.replace(b"\r\n", b"").replace(b"\n", b"").strip()
        start = stop
        if start < len(header):
            yield
    return values


@functools.lru_cache(maxsize=64)
def _compile_field_start(names: tuple[bytes, ...] | None) -> re.Pattern[bytes]:
    name = _NAME if names is None else b"|".join(map(re.escape, names))
    return re.compile(rb"\n(" + name + rb")[ \t]*+:", re.IGNORECASE)
