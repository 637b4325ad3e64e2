"""Conversions between strings and the octets that Sieve defines them to be.

A string holds an octet that is not valid UTF-8 as a surrogate (PEP 383), so no octet is lost.
"""

from __future__ import annotations


def to_octets(text: str) -> bytes:
    """Encode a string as UTF-8, and restore the octets that were not valid UTF-8."""
    try:
        return text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        # Some charsets, such as UTF-7, can decode to surrogates that stand for no octet.
        return text.encode("utf-8", "replace")


def from_octets(octets: bytes) -> str:
    """Decode UTF-8 without losing the octets that are invalid."""
    return octets.decode("utf-8", "surrogateescape")


def is_valid_unicode(text: str) -> bool:
    """Return whether a string consists only of valid UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def replace_invalid_octets(text: str) -> str:
    """Replace the octets that are not valid UTF-8 with U+FFFD, for text that leaves Sieve."""
    return text if text.isascii() else to_octets(text).decode("utf-8", "replace")


def truncate(text: str, max_bytes: int) -> str:
    """Return the longest prefix of whole characters that fits in `max_bytes` of UTF-8."""
    text = text[:max_bytes]
    if text.isascii() or len(octets := to_octets(text)) <= max_bytes:
        return text
    end = max_bytes
    while end > max(0, max_bytes - 3) and octets[end] & 0xC0 == 0x80:
        end -= 1
    return from_octets(octets[:end])
