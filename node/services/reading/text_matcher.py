"""Decides whether messages match a filter by reading their text.

A worker thread decompresses and parses the messages in batches. On a busy node, its result waits
for an iteration of the event loop, which takes far longer than that work does for one message.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.mime import message_text
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import filters, queries
from mailraft.node.mailstore.queries.text_conditions import TextIndex, parse_text_conditions
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source, headers
from mailraft.v1 import search_pb2 as pb
from mailraft.wire import errors

# Searching up to this much is faster than dispatching it to a worker thread.
INLINE_MAX_BYTES = 8 * 1024
# A batch ends with the message that reaches this size, so it occupies its thread only briefly.
BATCH_MAX_BYTES = 2 * 1024 * 1024


class _UnparsedText(NamedTuple):
    size_bytes: int
    parse: Callable[[], message_text.SearchableText]  # Any thread may call this.


class TextMatcher:
    """Evaluates `test`, the predicate of a filter, and counts what it reads for that."""

    def __init__(
        self,
        replica: Replica,
        account_id: str,
        message_filter: pb.MessageFilter,
        test: filters.MessagePredicate,
        index: TextIndex | None,
        call: HandlerCall,
    ) -> None:
        self._replica, self._account_id, self._call = replica, account_id, call
        self._in_body, self._test, self._index = _needs_body(message_filter), test, index
        self.results: dict[int, bool] = {}  # The results so far, by message number.
        self.texts_read = self.bytes_read = 0

    @property
    def is_exhausted(self) -> bool:
        """Whether a batch must not read further messages."""
        return False

    async def matches(self, record: record_pb2.MessageRecord) -> bool:
        """Return whether a message matches, reading its text at most once. Raises BLOB_CORRUPT."""
        if record.message not in self.results:
            await self.decide_batch([record], within_s=0.0)
        return self.results[record.message]

    async def decide_batch(
        self, records: Sequence[record_pb2.MessageRecord], within_s: float
    ) -> int:
        """Add the first of some messages to `results`, and return how many, which is at least one.

        No further message is read after `within_s`. Raises BLOB_CORRUPT.
        """
        until_s = time.monotonic() + within_s
        await self._look_up(records)
        texts: list[tuple[record_pb2.MessageRecord, _UnparsedText]] = []
        size_bytes = 0
        count = 0
        for record in records:
            is_full = size_bytes >= BATCH_MAX_BYTES or self.is_exhausted
            if count and (is_full or time.monotonic() >= until_s):
                break
            count += 1
            if text := await self._read_if_undecided(record):
                texts.append((record, text))
                size_bytes += text.size_bytes
        if size_bytes > INLINE_MAX_BYTES:
            self.results.update(await asyncio.to_thread(self._test_texts, texts))
            self._call.step.restart()  # Other calls have just had their turn.
        else:
            self.results.update(self._test_texts(texts))
        return count

    async def _look_up(self, records: Sequence[record_pb2.MessageRecord]) -> None:
        # The scan has not looked up the other messages of a thread, nor any after its time ran out.
        if self._index is not None:
            for work in self._index.decide([each.message for each in records]):
                if work is not None:
                    await work

    async def _read_if_undecided(self, record: record_pb2.MessageRecord) -> _UnparsedText | None:
        """Return the text of a message, or add it to `results` if that needs no text."""
        number = record.message
        if number in self.results:
            return None
        await self._call.step.checkpoint()
        if (verdict := self._test(filters.SearchCandidate(record))) is not None:
            self.results[number] = verdict
            return None
        try:
            row = queries.get_message_body(self._replica.view, self._account_id, number)
        except MailstoreError:
            self.results[number] = False  # The message was expunged after the index scan.
            return None
        self.texts_read += 1
        try:
            return await self._read_searched(row)
        except errors.BlobNotFoundError:
            self.results[number] = False  # The message was purged while it was being read.
            return None

    def _test_texts(
        self, texts: Sequence[tuple[record_pb2.MessageRecord, _UnparsedText]]
    ) -> dict[int, bool]:
        """Parse and test messages, which is slow if hundreds of conditions each scan the text."""
        results = {}
        for record, text in texts:
            candidate = filters.SearchCandidate(record, text.parse())
            results[record.message] = self._test(candidate) is not False
        return results

    async def _read_searched(self, row: queries.BodyRow) -> _UnparsedText:
        """Return the part of a message that the filter needs."""
        replica, call, end = self._replica, self._call, message_text.MESSAGE_MAX_BYTES
        stored = None
        if not self._in_body:
            stored, summary = blob_source.read_local_or_summary(replica, row, call)
            if summary is not None and summary.header:
                self.bytes_read += summary.ByteSize()
                header = summary.header
                parse = partial(message_text.extract_header_text, header, summary.header_charset)
                return _UnparsedText(len(header), parse)
        self.bytes_read += min(row.size_bytes, end)
        if row.parts:
            pieces = blob_source.read_range(replica, row, 0, end, call)
            raw = b"".join([each async for each in pieces])
            return _UnparsedText(len(raw), partial(self._parse, raw))
        stored = stored or await blob_source.read_compressed(replica, row, call)
        return _UnparsedText(row.size_bytes, partial(self._parse_compressed, row, stored))

    def _parse_compressed(self, row: queries.BodyRow, stored: bytes) -> message_text.SearchableText:
        raw = blob_source.decompress(self._replica, row, stored)
        return self._parse(raw[: message_text.MESSAGE_MAX_BYTES])

    def _parse(self, raw: bytes) -> message_text.SearchableText:
        # The charset of an 8-bit header is guessed from the parts of the body.
        if not self._in_body and (header := headers.extract_header(raw)).isascii():
            raw = header or raw
        return message_text.extract_searchable_text(raw)


def _needs_body(message_filter: pb.MessageFilter) -> bool:
    """Return whether a filter searches more than the header section of a message."""
    children = (
        *message_filter.all_of.filters,
        *message_filter.any_of.filters,
        *message_filter.none_of.filters,
    )
    if message_filter.HasField("text"):
        return any(each.in_body for each in parse_text_conditions(message_filter)[0])
    return any(map(_needs_body, children))
