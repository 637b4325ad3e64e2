"""Derives the local summary that stays on every replica when a blob moves to cold storage."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from mailraft.internal.v1.cold_summary_pb2 import LocalSummary
from mailraft.mime import message_text
from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.line_ends import crlf_size
from mailraft.node.mailstore.cold.summaries import encode_summary
from mailraft.node.services.reading.headers import extract_header
from mailraft.node.services.reading.structure import serialize_structure
from mailraft.v1 import blob_pb2

# These keep commands and rows small, and bound the time to decode a summary. What exceeds them is
# read from the bucket.
SUMMARY_BYTES_MAX = 96 * 1024
EXCERPT_BYTES_MAX = 256 * 1024


def summarize_blob(sizes_bytes: Sequence[int], read_part: Callable[[int], bytes]) -> bytes:
    """Return the summary of a blob, which belongs in the cold row of its first body.

    The other bodies of the blob have an empty summary. `read_part` returns the decompressed body
    with the given number, and may be called repeatedly. This function is pure, accepts any bytes,
    holds only a few bodies in memory, and belongs in a thread.
    """
    raw = ChunkedBytes(sizes_bytes, read_part)
    first = raw.slice(0, sizes_bytes[0])
    summary = LocalSummary(
        header=extract_header(first), structure=serialize_structure(raw), size_bytes=len(raw)
    )
    if len(sizes_bytes) == 1:
        summary.crlf_size_bytes = crlf_size(first)
    if not summary.header.isascii():
        searched = raw.slice(0, min(len(raw), message_text.MESSAGE_MAX_BYTES))
        summary.header_charset = message_text.find_header_charset(searched)
    _add_excerpts(summary, raw)
    encoded = encode_summary(summary)
    for field in ("excerpts", "structure"):
        if len(encoded) > SUMMARY_BYTES_MAX:
            summary.ClearField(field)
            encoded = encode_summary(summary)
    return encoded


def _add_excerpts(summary: LocalSummary, raw: ChunkedBytes) -> None:
    remaining_bytes = EXCERPT_BYTES_MAX
    root = blob_pb2.GetStructureResponse.FromString(summary.structure).root
    for message in _iter_attached_messages(root):
        # The conversion of line endings needs the preceding byte.
        begin, end = max(0, message.header_offset_bytes - 1), message.body_offset_bytes
        if end - begin <= remaining_bytes:
            remaining_bytes -= end - begin
            summary.excerpts.add(offset_bytes=begin, data=raw.slice(begin, end))


def _iter_attached_messages(part: blob_pb2.BodyPart) -> Iterator[blob_pb2.BodyPart]:
    for child in part.parts:
        if part.type != "multipart":
            yield child
        yield from _iter_attached_messages(child)
