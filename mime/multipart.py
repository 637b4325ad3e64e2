"""Splits the body of a multipart at its boundary delimiter lines (RFC 2046 section 5.1.1)."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from mailraft.mime.chunked_bytes import ChunkedBytes

_PADDING_WINDOW_BYTES = 256


def split_multipart(
    raw: bytes | ChunkedBytes,
    boundary: bytes,
    start: int,
    end: int,
    max_delimiters: int | None = None,
) -> Iterator[tuple[int, int]]:
    """Yield the start and end offset of each part of the multipart body `raw[start:end]`.

    A part ends where the next delimiter line starts, so it includes the line ending before that
    line. If the close delimiter is missing, the last part ends at `end`. `max_delimiters` limits
    how many occurrences of the boundary are examined, whether or not they are delimiter lines.
    """
    delimiter = b"--" + boundary
    part_start = -1
    offset = raw.find(delimiter, start, end) if boundary else -1
    for _ in itertools.count() if max_delimiters is None else range(max_delimiters):
        if offset < 0:
            break
        after = offset + len(delimiter)
        if offset == start or raw[offset - 1 : offset] in (b"\r", b"\n"):
            is_close = raw[after : min(after + 2, end)] == b"--"
            next_line = _find_next_line(raw, after + 2 * is_close, end)
            if next_line >= 0:
                if part_start >= 0:
                    yield part_start, offset
                if is_close:
                    return
                part_start = next_line
        offset = raw.find(delimiter, after, end)
    if part_start >= 0:
        yield part_start, end


def _find_next_line(raw: bytes | ChunkedBytes, offset: int, end: int) -> int:
    """Return the start of the next line, or -1 if anything but whitespace precedes it."""
    while offset < end:
        window = raw[offset : min(offset + _PADDING_WINDOW_BYTES, end)]
        rest = window.lstrip(b" \t")
        offset += len(window) - len(rest)
        if rest:
            if raw[offset : min(offset + 2, end)] == b"\r\n":
                return offset + 2
            return offset + 1 if rest[0] in b"\r\n" else -1
    return end
