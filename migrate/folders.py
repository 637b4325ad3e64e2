"""Converts the mailbox names found on disk or on IMAP servers, and infers their special use."""

from __future__ import annotations

import re
import unicodedata

from mailraft.accounts.special_use import INBOX, infer_role
from mailraft.mime import utf7

__all__ = ["INBOX", "decode_name", "encode_name", "infer_role", "readable"]

_SURROGATE_ESCAPE = re.compile("[\udc80-\udcff]")


def decode_name(name: str) -> str:
    """Decode a mailbox name from modified UTF-7 (RFC 3501 section 5.1.3) into Unicode.

    Text that is not valid modified UTF-7 is kept, because some programs write UTF-8.
    """
    return utf7.decode_leniently(unicodedata.normalize("NFC", readable(name)))


def readable(name: str) -> str:
    """Return a file name with its invalid UTF-8 bytes read as Latin-1, which older systems used."""
    return _SURROGATE_ESCAPE.sub(lambda byte: chr(ord(byte[0]) & 0xFF), name)


def encode_name(name: str) -> str:
    """Encode a mailbox name in modified UTF-7, as IMAP and Maildir++ require."""
    return utf7.encode(name)
