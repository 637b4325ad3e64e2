"""Computes the offsets in a message after its bare LFs become CRLF, as IMAP and POP3 require."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.line_ends import crlf_size
from mailraft.v1 import blob_pb2 as pb

PLACE_EVERY_BYTES = 64 * 1024


def crlf_places(raw: ChunkedBytes, root: pb.BodyPart) -> list[pb.CrlfPlace]:
    """Map stored offsets to CRLF offsets for GetStructureResponse.crlf_places.

    The map covers the boundaries of all parts and regular intervals. It is empty if no offset
    changes.
    """
    offsets = sorted({*_edges(root), *range(0, len(raw), PLACE_EVERY_BYTES)})
    moved, before = [0], b""
    for begin, end in pairwise(offsets):
        piece = raw.slice(begin, end)
        moved.append(moved[-1] + crlf_size(piece) - (before + piece[:1] == b"\r\n"))
        before = piece[-1:]
    if moved == offsets:
        return []
    pairs = zip(offsets, moved, strict=True)
    return [pb.CrlfPlace(offset_bytes=old, crlf_offset_bytes=new) for old, new in pairs]


def _edges(part: pb.BodyPart) -> Iterator[int]:
    yield part.header_offset_bytes
    yield part.body_offset_bytes
    yield part.body_offset_bytes + part.body_size_bytes
    for each in part.parts:
        yield from _edges(each)
