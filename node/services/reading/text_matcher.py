"""Decides whether messages match a filter by reading their text."""

from __future__ import annotations

import asyncio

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

    async def matches(self, record: record_pb2.MessageRecord) -> bool:
        """Return whether a message matches, reading its text at most once. Raises BLOB_CORRUPT."""
        number = record.message
        if number not in self.results:
            self.results[number] = await self._evaluate(record)
        return self.results[number]

    async def _evaluate(self, record: record_pb2.MessageRecord) -> bool:
        test, index = self._test, self._index
        # The scan has not looked up the other messages of a thread, nor any after its time ran out.
        for work in index.decide([record.message]) if index is not None else ():
            if work is not None:
                await work
        if (verdict := test(filters.SearchCandidate(record))) is not None:
            return verdict
        try:
            row = queries.get_message_body(self._replica.view, self._account_id, record.message)
        except MailstoreError:
            return False  # The message was expunged after the index scan.
        self.texts_read += 1
        try:
            raw, charset = await self._read_searched(row)
        except errors.BlobNotFoundError:
            return False  # The message was purged while it was being read.

        # This can be slow, because hundreds of conditions may each scan the entire text.
        def read() -> bool:
            if charset is None:
                text = message_text.extract_searchable_text(raw)
            else:
                text = message_text.extract_header_text(raw, charset)
            return test(filters.SearchCandidate(record, text)) is not False

        if len(raw) > INLINE_MAX_BYTES:
            return await asyncio.to_thread(read)
        await self._call.step.checkpoint()
        return read()

    async def _read_searched(self, row: queries.BodyRow) -> tuple[bytes, str | None]:
        """Return the part of a message that the filter needs, and for a cold header its charset."""
        replica, call, end = self._replica, self._call, message_text.MESSAGE_MAX_BYTES
        stored = None
        if not self._in_body:
            stored, summary = blob_source.read_local_or_summary(replica, row, call)
            if summary is not None and summary.header:
                self.bytes_read += summary.ByteSize()
                return summary.header, summary.header_charset
        self.bytes_read += min(row.size_bytes, end)
        if row.parts:
            pieces = blob_source.read_range(replica, row, 0, end, call)
            raw = b"".join([each async for each in pieces])
        else:
            raw = (await blob_source.read_body(replica, row, call, stored))[:end]
        # The charset of an 8-bit header is guessed from the parts of the body.
        if not self._in_body and (header := headers.extract_header(raw)).isascii():
            raw = header or raw
        return raw, None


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
