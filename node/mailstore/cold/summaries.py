"""The stored format of a cold blob's local summary, which serves lists and header searches.

    u8 format (1) | u32 size of the content | the content, encoded like a body (wire/bodies.py)
    content:  u64 size with CRLF line endings | u32 size of the header | header | structure

All numbers are little-endian.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from mailraft.wire import bodies

_FORMAT = 1
_PREFIX, _SIZES = struct.Struct("<BI"), struct.Struct("<QI")


class LocalSummary(NamedTuple):
    header: bytes  # This is empty if the header section is too long.
    crlf_size_bytes: int  # This is 0 for a blob that has several parts.
    structure: bytes  # These are serialized fields of a GetStructureResponse.


def encode_summary(summary: LocalSummary) -> bytes:
    sizes = _SIZES.pack(summary.crlf_size_bytes, len(summary.header))
    content = b"".join((sizes, summary.header, summary.structure))
    return _PREFIX.pack(_FORMAT, len(content)) + bodies.encode(content, bodies.MAIL_DICTIONARY)


def decode_summary(stored: bytes) -> LocalSummary | None:
    """Decode a summary, or return None if it is absent, damaged or of an unknown format.

    A summary is derived data, so the reader can always use the body instead.
    """
    if len(stored) < _PREFIX.size or stored[0] != _FORMAT:
        return None
    try:
        content = bodies.decode(stored[_PREFIX.size :], _PREFIX.unpack_from(stored)[1])
    except bodies.BodyCorruptError:
        return None
    crlf_size_bytes, header_bytes = _SIZES.unpack_from(content)
    end = _SIZES.size + header_bytes
    return LocalSummary(content[_SIZES.size : end], crlf_size_bytes, content[end:])
