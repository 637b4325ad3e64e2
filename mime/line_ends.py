"""Conversion of bare LF to CRLF, which IMAP requires (RFC 9051 section 2.3.4)."""

from __future__ import annotations

import re

# Most messages have none, and this search takes a third of the time of a conversion.
BARE_LF = re.compile(rb"\n(?<!\r\n)")


def convert_to_crlf(stored: bytes, before: bytes = b"") -> bytes:
    """Return the bytes with a CR inserted before each bare LF.

    To convert a message in chunks, pass the last byte of the previous chunk as `before`.
    """
    if not BARE_LF.search(stored):
        return stored
    converted = stored.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")
    return converted[1:] if before == b"\r" and stored.startswith(b"\n") else converted


def crlf_size(raw: bytes) -> int:
    """Return the size that the bytes have after each bare LF is converted to CRLF."""
    if not BARE_LF.search(raw):
        return len(raw)
    return len(raw) + raw.count(b"\n") - raw.count(b"\r\n")
