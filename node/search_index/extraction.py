"""Derives the text and the IMAP summary of a message, and parses each body only once."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from contextlib import suppress

from cachetools import FIFOCache

from mailraft.internal.v1 import record_pb2
from mailraft.mime import message_text
from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.mime.parts import parse_parts
from mailraft.node.common.interfaces import View
from mailraft.node.engine.errors import EngineError, FileDamagedError
from mailraft.node.mailstore.queries import queries
from mailraft.node.search_index import chunks
from mailraft.node.search_index.chunks import StoredText
from mailraft.node.search_index.cold_bodies import BodySource
from mailraft.node.search_index.imap_summaries import serialize_summary
from mailraft.node.search_index.indexer import BodiesPendingError
from mailraft.wire import bodies
from mailraft.wire.memory import process_budget

log = logging.getLogger(__name__)

CACHE_BYTES = 16 * 1024 * 1024
_ENTRY_BYTES = 600  # The approximate overhead of a cache entry.
# The parser reads a large message once for each level of nesting. A message that needs more than
# this many passes gets no summary.
_PASSES_MAX = 8


class _SummaryOmittedError(Exception):
    """The summary of a large message would need the bucket, or too much time."""


class TextExtractor:
    """Extracts texts on the writer thread, and keeps recent ones for further recipients.

    The key is the SHA-256 hash, which nodes verify on delivery, so it also works across shards.
    """

    def __init__(self, count_parsed: Callable[[], None]) -> None:
        self._count_parsed = count_parsed
        self._max_bytes = process_budget.scale(CACHE_BYTES)
        self.clear()
        process_budget.register(
            "search_texts", self, lambda self: self._cache.currsize, self._max_bytes
        )

    def clear(self) -> None:
        """Release the cached texts. Call this only between updates."""
        self._cache = FIFOCache[bytes, StoredText](
            self._max_bytes, lambda text: sum(map(len, text.parts)) + _ENTRY_BYTES
        )

    def read_text(
        self, view: View, source: BodySource, record: record_pb2.MessageRecord
    ) -> StoredText | None:
        """Return the text of a message, or None if searches must keep reading the message."""
        sha256 = record.sha256
        if (text := self._cache.get(sha256)) is not None:
            return StoredText(record.message, text.fingerprint, text.parts)
        try:
            searchable, summary = _parse(queries.locate_body(view, record), source)
        except Exception as error:  # No message may stop the indexing of the others.
            if not _concerns_one_message(error):
                raise
            # A handler that keeps the error would keep its scan, and so the lock on the store.
            position, reason = record.body, repr(error)
            log.warning("cannot index body %d-%d: %s", position.index, position.ordinal, reason)
            return None
        self._count_parsed()
        fingerprint = chunks.compute_fingerprint(sha256)
        text = chunks.encode_text(record.message, fingerprint, searchable, summary)
        with suppress(ValueError):  # The text is larger than the whole cache.
            self._cache[sha256] = text
        return text


def _concerns_one_message(error: Exception) -> bool:
    """Return whether the messages after the one that has caused an error can still be indexed."""
    if isinstance(error, FileDamagedError):
        return bool(error.body_key)
    return not isinstance(error, EngineError | BodiesPendingError)


def _parse(row: queries.BodyRow, source: BodySource) -> tuple[message_text.SearchableText, bytes]:
    raw = _read_message(row, source)
    if row.size_bytes > message_text.MESSAGE_MAX_BYTES:
        return message_text.extract_searchable_text(raw), _summarize_large(row, source)
    whole = ChunkedBytes.from_bytes(raw)
    tree = parse_parts(whole)
    return message_text.extract_searchable_text(raw, tree.root), serialize_summary(whole, tree)


def _summarize_large(row: queries.BodyRow, source: BodySource) -> bytes:
    parts = row.parts or (row,)
    reads_left = _PASSES_MAX * len(parts)

    def load_chunk(number: int) -> bytes:
        nonlocal reads_left
        part, reads_left = parts[number], reads_left - 1
        if reads_left < 0 or (stored := source.read_local(part.index, part.ordinal)) is None:
            raise _SummaryOmittedError
        return bodies.decode(stored, part.size_bytes)

    try:
        return serialize_summary(ChunkedBytes([each.size_bytes for each in parts], load_chunk))
    except _SummaryOmittedError, bodies.BodyCorruptError:
        return b""


def _read_message(row: queries.BodyRow, source: BodySource) -> bytes:
    """Return as much of a message as a search reads. Raises BodyCorruptError."""
    raw, size_bytes, parts = b"", 0, list[queries.BodyRow]()
    for part in row.parts or (row,):
        if size_bytes >= message_text.MESSAGE_MAX_BYTES:
            break
        parts.append(part)
        size_bytes += part.size_bytes
    for part, stored in zip(parts, source.read(parts), strict=True):
        if stored is None:
            raise bodies.BodyCorruptError("the body is missing")
        raw += bodies.decode(stored, part.size_bytes)
    if not row.parts and hashlib.sha256(raw).digest() != row.sha256:
        raise bodies.BodyCorruptError("the SHA-256 hash of the body does not match")
    return raw
