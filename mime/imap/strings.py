"""Formats the strings and lists of IMAP (RFC 9051 section 4)."""

from __future__ import annotations

import re
from collections.abc import Iterable

NIL = b"NIL"
_QUOTED_MAX_BYTES = 1000
_QUOTABLE = re.compile(rb"[\x01-\x09\x0b\x0c\x0e-\x7f]*\Z")


def replace_nul(data: bytes) -> bytes:
    """Replace NUL, which only a literal8 may contain, with 0x80 as Dovecot does."""
    return data.replace(b"\0", b"\x80")


def format_literal(data: bytes) -> bytes:
    """Format bytes as a literal (RFC 9051 section 4.3)."""
    return b"{%d}\r\n%b" % (len(data), replace_nul(data))


def format_string(value: bytes) -> bytes:
    """Format bytes as a quoted string, or as a literal if they are long or cannot be quoted."""
    if len(value) <= _QUOTED_MAX_BYTES and _QUOTABLE.match(value):
        return b'"' + value.replace(b"\\", b"\\\\").replace(b'"', b'\\"') + b'"'
    return format_literal(value)


def format_nstring(value: bytes) -> bytes:
    """Format bytes as an IMAP string, or as NIL if they are empty."""
    return format_string(value) if value else NIL


def format_list(items: Iterable[bytes]) -> bytes:
    """Format items as a parenthesized list, separated by spaces."""
    return b"(" + b" ".join(items) + b")"
