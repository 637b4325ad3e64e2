"""Adds highlighted snippets to a page of search results.

Snippets are cut from the messages themselves, because the search index holds only folded text.
They are therefore the same whether or not a message has been indexed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.mime import excerpts, message_text
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.read_levels import AccountReadView
from mailraft.node.services.reading import blob_source
from mailraft.v1 import message_pb2, query_pb2
from mailraft.v1 import search_pb2 as pb
from mailraft.wire import errors, tokens

# The snippets of a page have at most 3 KiB each, so they fit into the margin of REPLY_MAX_BYTES.
SNIPPETS_MAX = 100
# A page ends after the message with which it has read this many bytes for snippets.
READ_MAX_BYTES = 4 * 1024 * 1024
# This share of the call's remaining time may be spent on snippets.
TIME_SHARE = 0.5

_EVERYWHERE = (pb.TEXT_FIELD_UNSPECIFIED, pb.TEXT_FIELD_ANY, pb.TEXT_FIELD_WHOLE)


async def add_snippets(
    request: pb.SearchMessagesRequest,
    response: pb.SearchMessagesResponse,
    records: Sequence[record_pb2.MessageRecord],
    replica: Replica,
    call: HandlerCall,
) -> int:
    """Add a snippet for each message of a response, and return the number of messages.

    `records` begins with the records of those messages. If a limit is reached, the messages without
    a snippet are removed from the response, but never the first. Raises BLOB_CORRUPT.
    """
    builder = _SnippetBuilder(request.account_id, request.filter, replica, call)
    for record in records[: min(len(response.messages), SNIPPETS_MAX)]:
        response.snippets.append(await builder.build(record))
        if builder.read_bytes >= READ_MAX_BYTES or builder.is_late:
            break
    del response.messages[len(response.snippets) :]
    return len(response.messages)


async def add_row_snippets(
    request: query_pb2.QueryMessagesRequest | query_pb2.ListQueryChangesRequest,
    rows: Sequence[query_pb2.QueryRow],
    snapshot: AccountReadView,
    call: HandlerCall,
) -> int:
    """Add a snippet to as many rows as the limits allow, and return their number.

    READ_MAX_BYTES does not apply, because one large attachment would end the page that a user sees.
    """
    builder = _SnippetBuilder(request.account_id, request.query.filter, snapshot.replica, call)
    count = 0
    for row in rows[:SNIPPETS_MAX]:
        record = _find_record(request.account_id, row.message.id, snapshot)
        if record is None:
            row.snippet.message_id = row.message.id
        else:
            row.snippet.CopyFrom(await builder.build(record))
        count += 1
        if builder.is_late:
            break
    return count


def _find_record(
    account_id: str, message_id: str, snapshot: AccountReadView
) -> record_pb2.MessageRecord | None:
    """Return the current record of a message, or None if it was deleted during the call."""
    view = snapshot.replica.view
    try:
        account = queries.get_account(view, account_id)
        record = queries.get_message(view, account_id, tokens.parse_message_id(message_id))
    except MailstoreError:
        return None
    # A new account with the same name uses the same message IDs.
    return record if account.creation_index == snapshot.account.creation_index else None


class _SnippetBuilder:
    """Builds the snippets of one call, and counts their cost."""

    def __init__(
        self, account_id: str, message_filter: pb.MessageFilter, replica: Replica, call: HandlerCall
    ) -> None:
        self._account_id = account_id
        self._replica = replica
        self._call = call
        terms = list(_iter_terms(message_filter))
        self._in_subject = _select_needles(terms, pb.TEXT_FIELD_SUBJECT)
        self._in_body = _select_needles(terms, pb.TEXT_FIELD_BODY)
        start_s = call.node.now_s()
        self._until_s = start_s + (call.deadline_s - start_s) * TIME_SHARE
        self.read_bytes = 0

    @property
    def is_late(self) -> bool:
        """Whether the snippets have used up their share of the call's time."""
        return self._call.node.now_s() >= self._until_s

    async def build(self, record: record_pb2.MessageRecord) -> pb.SearchSnippet:
        """Return the snippet of a message. Raises BLOB_CORRUPT."""
        raw = b""
        if self._in_body:
            raw = await _read_message(self._replica, self._account_id, record, self._call)
        self.read_bytes += len(raw)
        return await asyncio.to_thread(self._extract, record, raw)

    def _extract(self, record: record_pb2.MessageRecord, raw: bytes) -> pb.SearchSnippet:
        subject = message_pb2.Derived.FromString(record.derived).envelope.subject
        versions = message_text.iter_body_versions(raw)
        candidates = (excerpts.build_excerpt(each, self._in_body) for each in versions)
        return pb.SearchSnippet(
            message_id=tokens.format_message_id(record.message),
            subject=_to_proto(excerpts.build_excerpt(subject, self._in_subject)),
            body=_to_proto(next(filter(None, candidates), None)),
        )


def _iter_terms(condition: pb.MessageFilter, negated: bool = False) -> Iterator[pb.TextMatch]:
    """Yield the text conditions of a filter, except those that a message must not match."""
    for each in (*condition.all_of.filters, *condition.any_of.filters):
        yield from _iter_terms(each, negated)
    for each in condition.none_of.filters:
        yield from _iter_terms(each, not negated)
    if negated:
        return
    if condition.HasField("text"):
        yield condition.text
    elif condition.header.name.lower() == "subject":
        yield pb.TextMatch(field=pb.TEXT_FIELD_SUBJECT, value=condition.header.value)


def _select_needles(terms: Sequence[pb.TextMatch], field: pb.TextField.ValueType) -> list[str]:
    fields = (field, *_EVERYWHERE)
    return excerpts.fold_needles(each.value for each in terms if each.field in fields)


async def _read_message(
    replica: Replica, account_id: str, record: record_pb2.MessageRecord, call: HandlerCall
) -> bytes:
    """Return the searched part of a message, or nothing if it was expunged after it was found."""
    try:
        row = queries.get_message_body(replica.view, account_id, record.message)
        parts = blob_source.read_range(replica, row, 0, message_text.MESSAGE_MAX_BYTES, call)
        return b"".join([each async for each in parts])
    except MailstoreError, errors.BlobNotFoundError:
        return b""


def _to_proto(excerpt: excerpts.Excerpt | None) -> pb.Excerpt | None:
    if excerpt is None:
        return None
    return pb.Excerpt(
        # Some decoders, such as that of UTF-7, return lone surrogates, which protobuf rejects.
        text=excerpt.text.encode(errors="replace").decode(),
        matches=[pb.TextRange(start=start, end=end) for start, end in excerpt.matches],
        has_text_before=excerpt.has_text_before,
        has_text_after=excerpt.has_text_after,
    )
