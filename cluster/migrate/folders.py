"""Names of folders: modified UTF-7, and which of them say what a folder is for."""

from __future__ import annotations

import binascii
import re
import unicodedata

from mailraft.gateway.common.special_use import INBOX, role_of

__all__ = ["INBOX", "decoded", "encoded", "readable", "role_of"]

_ENCODED = re.compile(r"&([A-Za-z0-9+,]*)-")
_NO_UTF_8 = re.compile("[\udc80-\udcff]")
_TO_ENCODE = re.compile(r"&|[^\x20-\x7e]+")


def decoded(name: str) -> str:
    """A name in modified UTF-7 (RFC 3501 section 5.1.3) as people read it.

    What is not of that form stays as it is: some programs write UTF-8.
    """

    def text(match: re.Match[str]) -> str:
        digits = match[1].replace(",", "/")
        if not digits:
            return "&"
        try:
            found = binascii.a2b_base64(digits + "=" * (-len(digits) % 4)).decode("utf-16-be")
        except (binascii.Error, UnicodeDecodeError):
            return match[0]
        return found if encoded(found) == match[0] else match[0]  # not "Q&ABC-1"

    return _ENCODED.sub(text, unicodedata.normalize("NFC", readable(name)))


def readable(name: str) -> str:
    """Of a file. What is no UTF-8 is taken for Latin-1, as old systems wrote it."""
    return _NO_UTF_8.sub(lambda byte: chr(ord(byte[0]) & 0xFF), name)


def encoded(name: str) -> str:
    """A name in modified UTF-7, as IMAP and Maildir++ have it."""

    def digits(match: re.Match[str]) -> str:
        if match[0] == "&":
            return "&-"
        packed = binascii.b2a_base64(match[0].encode("utf-16-be"), newline=False).decode()
        return f"&{packed.rstrip('=').replace('/', ',')}-"

    return _TO_ENCODE.sub(digits, name)
