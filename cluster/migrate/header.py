"""A few fields of a message's header, and when it was received: what files do not say otherwise."""

from __future__ import annotations

from mailraft.mime import dates
from mailraft.mime.raw_fields import find_empty_line, read_first_values
from mailraft.mime.steps import run_steps

HEADER_MAX_BYTES = 256 * 1024  # looked at
DATE_MAX_CHARS = 256


def end_of(data: bytes, start: int = 0) -> int:
    """Where the text of a message begins. Without an empty line all is header."""
    end = find_empty_line(data, start, HEADER_MAX_BYTES)
    return end or min(len(data), start + HEADER_MAX_BYTES)


def fields(raw: bytes) -> dict[bytes, bytes]:
    """The header's fields, the first of each name, which is in lower case. Values are unfolded."""
    if b"\n" not in raw:
        raw = raw[:HEADER_MAX_BYTES].replace(b"\r", b"\n")
    values = run_steps(read_first_values(raw[: end_of(raw)]))
    return {name: value.replace(b"\r", b"") for name, value in values.items()}


def received_ms(header: dict[bytes, bytes]) -> int | None:
    """Returns the time of the newest Received field, else that of the Date field, else None."""
    for name in (b"received", b"date"):
        text = header.get(name, b"").rpartition(b";")[2].decode("latin-1")
        if (time_ms := dates.time_ms(text[:DATE_MAX_CHARS])) is not None:
            return time_ms
    return None
