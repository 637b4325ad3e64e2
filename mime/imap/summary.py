"""Computes the IMAP summary of a message: its RFC822.SIZE, ENVELOPE and BODYSTRUCTURE.

A summary is small, takes little time, and is the same for IMAP4rev1 and IMAP4rev2. It omits any
value for which that does not hold, and the gateway then derives the value in steps.
"""

from __future__ import annotations

from typing import NamedTuple

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.fields import find_body
from mailraft.mime.imap.envelope import format_envelope
from mailraft.mime.imap.structure import format_part, is_described_as_message
from mailraft.mime.line_ends import convert_to_crlf
from mailraft.mime.parts import MimePart, MimeTree
from mailraft.mime.raw_fields import find_empty_line

# Increase this whenever the summary of any message changes. Nodes then rebuild their search index.
SUMMARY_VERSION = 1

VALUE_MAX_BYTES = 16 * 1024
HEADER_MAX_BYTES = 32 * 1024
# This limits the headers of all parts together. GetStructure also counts the envelopes of attached
# messages towards parts.TEXT_MAX_BYTES, and cannot reach that limit with so little text.
PART_HEADERS_MAX_BYTES = 48 * 1024


class MessageSummary(NamedTuple):
    """The values as FETCH returns them. An omitted value is empty."""

    size_bytes: int
    envelope: bytes
    body_structure: bytes


def summarize(raw: ChunkedBytes, tree: MimeTree) -> MessageSummary:
    """Return the summary of a message whose parts have been parsed."""
    bare_count = raw.count_bare_line_feeds(0, len(raw))
    header = _read_header(raw, tree.root)
    envelope = b"" if header is None else format_envelope(header)
    structure = _format_structure(raw, tree.root, bool(bare_count)) if _is_ordinary(tree) else b""
    return MessageSummary(
        len(raw) + bare_count,
        envelope if len(envelope) <= VALUE_MAX_BYTES else b"",
        structure if len(structure) <= VALUE_MAX_BYTES else b"",
    )


def _read_header(raw: ChunkedBytes, root: MimePart) -> bytes | None:
    """Return the header that BODY[HEADER] returns, with any line endings, or None if it is long."""
    window = raw.slice(0, min(len(raw), HEADER_MAX_BYTES))
    end = find_empty_line(window, 0, len(window))
    if end == root.body_offset_bytes:
        return window[:end]
    # The end of a malformed header can depend on how much of the message the parser has seen.
    header = convert_to_crlf(window[:end])
    offsets = find_body(header, is_complete=True) if len(header) < HEADER_MAX_BYTES else None
    return header[: offsets[1]] if offsets else None


def _is_ordinary(tree: MimeTree) -> bool:
    header_bytes, remaining = 0, [tree.root]
    while remaining:
        part = remaining.pop()
        if part.subtype == "global":
            return False
        header_bytes += part.header_size_bytes
        remaining += part.parts
    return header_bytes <= PART_HEADERS_MAX_BYTES and not tree.truncated


def _format_structure(raw: ChunkedBytes, part: MimePart, has_bare_line_feeds: bool) -> bytes:
    start, size_bytes = part.body_offset_bytes, part.body_size_bytes
    nested = b"".join([_format_structure(raw, each, has_bare_line_feeds) for each in part.parts])
    if nested and is_described_as_message(part, rev2=False):
        header = raw.slice(start, part.parts[0].body_offset_bytes)
        nested = b"%b %b" % (format_envelope(header), nested)
    if has_bare_line_feeds and part.type != "multipart":
        size_bytes += raw.count_bare_line_feeds(start, start + size_bytes)
    return format_part(part, size_bytes, nested, extended=True, rev2=False)
