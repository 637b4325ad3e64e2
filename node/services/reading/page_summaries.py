"""Adds IMAP summaries to a page of BatchGetMessages, from the search index or by parsing."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress

from mailraft.internal.v1 import record_pb2
from mailraft.mime.chunked_bytes import ChunkedBytes
from mailraft.node.mailstore.queries import queries
from mailraft.node.search_index.imap_summaries import serialize_summary
from mailraft.node.search_index.manager import SearchIndex
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.read_levels import AccountReadView
from mailraft.node.services.reading import blob_source
from mailraft.v1 import message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import errors, limits

# A page ends when its summaries have this size, or when it has parsed for this long or this much.
PAGE_BYTES = 1024 * 1024
PARSE_S, PARSE_BYTES = 0.25, 4 * 1024 * 1024

IndexedRecord = tuple[int, record_pb2.MessageRecord | None]
IndexedMessage = tuple[int, message_pb2.Message | None]
"""A message with its UID or its index in the request. None means that it does not exist."""


class PageSummaryReader:
    """Reads the summaries of one page. One that cannot be read is left out, without an error."""

    def __init__(
        self,
        index: SearchIndex | None,
        snapshot: AccountReadView,
        request: pb.BatchGetMessagesRequest,
        call: HandlerCall,
    ) -> None:
        self._index, self._snapshot, self._request, self._call = index, snapshot, request, call
        self._records: dict[int, record_pb2.MessageRecord] = {}

    def track(self, matches: Iterable[IndexedRecord]) -> Iterator[IndexedRecord]:
        """Yield the records of the page, and keep them for `add_to`."""
        for position, record in matches:
            if record is not None:
                self._records[position] = record
            yield position, record

    async def add_to(self, rows: list[IndexedMessage]) -> int:
        """Add the summaries of as many rows as fit, and return their number."""
        found = [(at, each, message) for at, (each, message) in enumerate(rows) if message]
        records = [self._records[each] for _, each, _ in found[: limits.BODY_PAGE_MESSAGES_MAX]]
        summaries = await self._read_stored(records)
        if self._request.compute_missing_summaries and not all(summaries):
            await self._compute_missing(records, summaries)
        left_bytes = min(self._request.body_page_bytes or PAGE_BYTES, PAGE_BYTES)
        for count, (at, _, message) in enumerate(found):
            if count == len(summaries) or left_bytes <= 0:
                return at
            if summary := summaries[count]:
                left_bytes -= message.imap_summary.MergeFromString(summary)
        return len(rows)

    async def _read_stored(self, records: Sequence[record_pb2.MessageRecord]) -> list[bytes]:
        if self._index is None or not records:
            return [b""] * len(records)
        return await self._index.read_summaries(
            self._snapshot.replica.group,
            self._request.account_id,
            [(each.message, each.sha256) for each in records],
        )

    async def _compute_missing(
        self, records: Sequence[record_pb2.MessageRecord], summaries: list[bytes]
    ) -> None:
        """Fill the gaps in `summaries`, and shorten it if the budget of the page runs out."""
        replica, size_bytes = self._snapshot.replica, 0
        bodies: list[tuple[int, queries.BodyRow, bytes]] = []
        for number, record in enumerate(records[: len(summaries)]):
            if summaries[number] or record.size_bytes > limits.BODY_IN_PAGE_MAX_BYTES:
                continue
            if size_bytes >= PARSE_BYTES:
                del summaries[number:]
                break
            await self._call.step.checkpoint()
            # If the body was purged meanwhile or has several parts, it fails the checks.
            row = queries.BodyRow(
                record.body.index,
                record.body.ordinal,
                record.size_bytes,
                record.stored_bytes,
                record.sha256,
            )
            with suppress(errors.BlobCorruptError):
                if stored := blob_source.read_local(replica, row, self._call):
                    bodies.append((number, row, stored))
                    size_bytes += row.size_bytes

        def parse() -> None:
            until_s = time.monotonic() + PARSE_S
            for number, row, stored in bodies:
                with suppress(errors.BlobCorruptError):
                    raw = blob_source.decompress(replica, row, stored)
                    summaries[number] = serialize_summary(ChunkedBytes.from_bytes(raw))
                if time.monotonic() >= until_s:
                    del summaries[number + 1 :]
                    return

        if bodies:
            await asyncio.to_thread(parse)
