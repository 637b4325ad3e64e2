"""Derives the local summary that stays on every replica when a blob moves to cold storage."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.line_ends import crlf_size
from mailraft.node.mailstore.cold.summaries import LocalSummary, encode_summary
from mailraft.node.services.reading.headers import extract_header
from mailraft.node.services.reading.structure import serialize_structure

# The structure of a message with a great many parts is left out to keep commands and rows small.
SUMMARY_BYTES_MAX = 96 * 1024


def summarize_message(raw: bytes) -> bytes:
    """Return the summary of a decompressed message that is stored as one body."""
    return summarize_blob([len(raw)], lambda _: raw)


def summarize_blob(sizes_bytes: Sequence[int], read_part: Callable[[int], bytes]) -> bytes:
    """Return the summary of a blob, which belongs in the cold row of its first body.

    The other bodies of the blob have an empty summary. `read_part` returns the decompressed body
    with the given number, and may be called repeatedly. This function is pure, accepts any bytes,
    holds two bodies in memory, and belongs in a thread.
    """
    raw = ChunkedBytes(sizes_bytes, read_part)
    first = raw.slice(0, sizes_bytes[0])
    crlf_size_bytes = crlf_size(first) if len(sizes_bytes) == 1 else 0
    summary = LocalSummary(extract_header(first), crlf_size_bytes, serialize_structure(raw))
    encoded = encode_summary(summary)
    if len(encoded) > SUMMARY_BYTES_MAX:
        return encode_summary(summary._replace(structure=b""))
    return encoded
