"""Names of folders: modified UTF-7, and which of them say what a folder is for."""

from __future__ import annotations

import re
import unicodedata

from mailraft.gateway.common.special_use import INBOX, role_of
from mailraft.mime import utf7

__all__ = ["INBOX", "decoded", "encoded", "readable", "role_of"]

_NO_UTF_8 = re.compile("[\udc80-\udcff]")


def decoded(name: str) -> str:
    """A name in modified UTF-7 (RFC 3501 section 5.1.3) as people read it.

    What is not of that form stays as it is: some programs write UTF-8.
    """
    return utf7.decode_leniently(unicodedata.normalize("NFC", readable(name)))


def readable(name: str) -> str:
    """Of a file. What is no UTF-8 is taken for Latin-1, as old systems wrote it."""
    return _NO_UTF_8.sub(lambda byte: chr(ord(byte[0]) & 0xFF), name)


def encoded(name: str) -> str:
    """A name in modified UTF-7, as IMAP and Maildir++ have it."""
    return utf7.encode(name)
