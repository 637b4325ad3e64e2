"""The stored format of a cold blob's local summary, which serves lists and header searches.

    u8 format (1) | u32 size of the content | the content, encoded like a body (wire/bodies.py)

The content is a LocalSummary (cold_summary.proto), and the size is little-endian.
"""

from __future__ import annotations

import struct

from mailraft.internal.v1.cold_summary_pb2 import LocalSummary
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.cold import rows
from mailraft.node.mailstore.queries.queries import BodyRow
from mailraft.wire import bodies

_FORMAT = 1
_PREFIX = struct.Struct("<BI")


def encode_summary(summary: LocalSummary) -> bytes:
    content = summary.SerializeToString(deterministic=True)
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
    return LocalSummary.FromString(content)


def read_summary(view: View, blob: BodyRow) -> LocalSummary | None:
    """Return the summary of a blob, or None if its first body is not cold or has no summary."""
    record = rows.read_body(view, blob.index, blob.ordinal)
    summary = None if record is None else decode_summary(record.summary)
    return summary if summary is not None and summary.size_bytes == blob.size_bytes else None


def find_range(summary: LocalSummary, offset: int, end: int) -> bytes | None:
    """Return a range of a blob's bytes, or None if its summary does not contain all of them."""
    if end <= len(summary.header):
        return summary.header[offset:end]
    for each in summary.excerpts:
        if each.offset_bytes <= offset and end <= each.offset_bytes + len(each.data):
            return each.data[offset - each.offset_bytes : end - each.offset_bytes]
    return None
