"""Reads the header fields and the received date of a message during an import or export."""

from __future__ import annotations

from mailraft.mime import dates
from mailraft.mime.raw_fields import find_empty_line, read_first_values
from mailraft.mime.steps import run_steps

HEADER_MAX_BYTES = 256 * 1024  # Only this much of a header is read.
DATE_MAX_CHARS = 256


def find_header_end(data: bytes, start: int = 0) -> int:
    """Return the offset after the first empty line of the message that begins at `start`.

    Without an empty line, all data up to HEADER_MAX_BYTES counts as header.
    """
    end = find_empty_line(data, start, HEADER_MAX_BYTES)
    return end or min(len(data), start + HEADER_MAX_BYTES)


def read_fields(raw: bytes) -> dict[bytes, bytes]:
    """Return the first unfolded value of each header field of a message, by lower-case name."""
    if b"\n" not in raw:
        raw = raw[:HEADER_MAX_BYTES].replace(b"\r", b"\n")
    values = run_steps(read_first_values(raw[: find_header_end(raw)]))
    return {name: value.replace(b"\r", b"") for name, value in values.items()}


def find_received_ms(header: dict[bytes, bytes]) -> int | None:
    """Return the time in the newest Received field, or else in the Date field, or else None."""
    for name in (b"received", b"date"):
        text = header.get(name, b"").rpartition(b";")[2].decode("latin-1")
        if (time_ms := dates.parse_time_ms(text[:DATE_MAX_CHARS])) is not None:
            return time_ms
    return None
