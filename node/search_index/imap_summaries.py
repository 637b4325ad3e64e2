"""Serializes the IMAP summaries of messages, and reads them from the index.

A summary is formatted by the code that gateways use, and is served only if the hash of the message
matches. The node or the gateway derives a missing summary on demand.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.imap.summary import summarize
from mailraft.mime.parts import MimeTree, parse_parts
from mailraft.node.search_index.chunks import TextPart, compute_fingerprint
from mailraft.node.search_index.database import IndexReader
from mailraft.v1 import message_pb2

# These limit one read, so that searches get their turn on the thread.
STEP_S, STEP_BYTES = 0.02, 1024 * 1024


def serialize_summary(raw: ChunkedBytes, tree: MimeTree | None = None) -> bytes:
    """Return the serialized ImapSummary of a message. It is parsed unless `tree` is given."""
    size_bytes, envelope, structure = summarize(raw, tree or parse_parts(raw))
    return message_pb2.ImapSummary(
        size_bytes=size_bytes, envelope=envelope, body_structure=structure
    ).SerializeToString()


def read_summaries(
    prefix: bytes, messages: Sequence[tuple[int, bytes]], db: IndexReader
) -> list[bytes]:
    """Return the summaries of one or more of the first messages, with b"" for each that is unknown.

    A message is given by its number and its SHA-256 hash. A summary depends only on the content, so
    it is valid if the hash matches, whatever has happened to the account since it was stored.
    """
    indexed, until_s = db.read_account(prefix), time.monotonic() + STEP_S
    result: list[bytes] = []
    stored: dict[tuple[int, int], bytes] = {}
    covered, size_bytes = range(0), 0
    for number, sha256 in messages:
        if indexed is not None and number < indexed.indexed_end and number not in covered:
            if result and (size_bytes >= STEP_BYTES or time.monotonic() >= until_s):
                break
            chunk = db.read_summaries(indexed.row, number)
            identities = zip(chunk.numbers, chunk.fingerprints, strict=True)
            stored = dict(zip(identities, chunk.read_values(TextPart.IMAP_SUMMARY), strict=True))
            covered = range(chunk.first, chunk.end)
        result.append(stored.get((number, compute_fingerprint(sha256)), b""))
        size_bytes += len(result[-1])
    return result
