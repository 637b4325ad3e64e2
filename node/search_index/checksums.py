"""Checksums for the values in the search index, because SQLite does not detect damaged data."""

from __future__ import annotations

import google_crc32c

_CHECKSUM_BYTES = 4


class IndexDamagedError(Exception):
    """A value of the search index is corrupt or missing, so the index must be rebuilt."""


def add_checksum(value: bytes, owner: int) -> bytes:
    """Append a checksum that also covers the number `owner`, to detect a value in the wrong row."""
    checksum: int = google_crc32c.extend(google_crc32c.value(owner.to_bytes(8)), value)
    return value + checksum.to_bytes(_CHECKSUM_BYTES)


def strip_checksum(stored: object, owner: int) -> bytes:
    """Return a stored value without its checksum. Raises IndexDamagedError."""
    if not isinstance(stored, bytes):
        raise IndexDamagedError("a row is missing")
    value = stored[:-_CHECKSUM_BYTES]
    if add_checksum(value, owner) != stored:
        raise IndexDamagedError("a checksum does not match")
    return value
