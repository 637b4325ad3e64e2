"""Computes the offsets in a message after its bare LFs become CRLF, as IMAP and POP3 require."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.line_ends import crlf_size
from mailraft.v1 import blob_pb2 as pb

OFFSET_INTERVAL_BYTES = 64 * 1024


def map_crlf_offsets(raw: ChunkedBytes, root: pb.BodyPart) -> list[pb.CrlfPlace]:
    """Map stored offsets to CRLF offsets for GetStructureResponse.crlf_places.

    The map covers the boundaries of all parts and regular intervals. It is empty if no offset
    changes.
    """
    offsets = sorted({*_iter_boundaries(root), *range(0, len(raw), OFFSET_INTERVAL_BYTES)})
    crlf_offsets, before = [0], b""
    for begin, end in pairwise(offsets):
        piece = raw.slice(begin, end)
        crlf_offsets.append(crlf_offsets[-1] + crlf_size(piece) - (before + piece[:1] == b"\r\n"))
        before = piece[-1:]
    if crlf_offsets == offsets:
        return []
    pairs = zip(offsets, crlf_offsets, strict=True)
    return [pb.CrlfPlace(offset_bytes=old, crlf_offset_bytes=new) for old, new in pairs]


def _iter_boundaries(part: pb.BodyPart) -> Iterator[int]:
    yield part.header_offset_bytes
    yield part.body_offset_bytes
    yield part.body_offset_bytes + part.body_size_bytes
    for each in part.parts:
        yield from _iter_boundaries(each)
