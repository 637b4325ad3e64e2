"""Extracts the content of opaque signed mail (RFC 8551 section 3.5.2), without verifying it.

Only the few BER headers before the content are read (RFC 5652 section 5), so that the beginning of
a large message yields the beginning of its content, which ASN.1 libraries do not allow.
"""

from __future__ import annotations

from typing import Final

CMS_TYPES: Final = frozenset(("application/pkcs7-mime", "application/x-pkcs7-mime"))
# RFC 8551 section 3.2.1 gives these names to a protected message, as opposed to a protected file.
_MESSAGE_NAMES: Final = frozenset(("", "smime.p7m", "smime.p7z"))
_SIGNED_DATA: Final = bytes.fromhex("2a864886f70d010702")
_SEGMENTS_MAX: Final = 65_536
_INTEGER: Final = 0x02
_OCTETS: Final = 0x04
_OBJECT_ID: Final = 0x06
_SEGMENTED_OCTETS: Final = 0x24
_SEQUENCE: Final = 0x30
_SET: Final = 0x31
_EXPLICIT: Final = 0xA0


def is_protected_message(media_type: str, file_name: str) -> bool:
    """Return whether a part holds a signed or encrypted message rather than such a file."""
    return media_type in CMS_TYPES and file_name.lower() in _MESSAGE_NAMES


def extract_signed_content(data: bytes) -> bytes:
    """Return the MIME entity within SignedData, or nothing if the bytes are anything else."""
    reader = _BerReader(data)
    try:
        reader.enter(_SEQUENCE)
        if reader.read(_OBJECT_ID) != _SIGNED_DATA:
            return b""
        reader.enter(_EXPLICIT)
        reader.enter(_SEQUENCE)
        reader.read(_INTEGER)  # version
        reader.read(_SET)  # digestAlgorithms
        reader.enter(_SEQUENCE)
        reader.read(_OBJECT_ID)  # eContentType
        reader.enter(_EXPLICIT)
    except ValueError:
        return b""
    if reader.is_at(_SEGMENTED_OCTETS):
        reader.enter(_SEGMENTED_OCTETS)
    segments: list[bytes] = []
    for _ in range(_SEGMENTS_MAX):
        if not reader.is_at(_OCTETS):
            return b"".join(segments)
        segments.append(reader.read(_OCTETS))
    return b""


class _BerReader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def is_at(self, tag: int) -> bool:
        return self._position + 2 <= len(self._data) and self._data[self._position] == tag

    def enter(self, tag: int) -> int:
        """Move to the content of a value, and return its length, or 0 if that is indefinite."""
        if not self.is_at(tag):
            raise ValueError(f"the tag {tag} is missing")
        length = self._take(2)[1]
        return int.from_bytes(self._take(length & 0x7F)) if length & 0x80 else length

    def read(self, tag: int) -> bytes:
        return self._take(self.enter(tag))

    def _take(self, count: int) -> bytes:
        taken = self._data[self._position : self._position + count]
        self._position += len(taken)
        return taken
