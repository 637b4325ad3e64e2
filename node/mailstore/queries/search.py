"""Searches an account's messages page by page, with bounded work (RFC 8621 section 4.4).

An index scan serves a sort by received time, or by UID in one mailbox. It resumes where the
previous page ended. A page ends when it is full, after EXAMINED_MAX messages, or when its time
slice expires. Messages may be added and removed between pages, and each message that stays is
returned exactly once. Any other order needs a full sort, which the query index does. This module
defines only its keys, because they are the positions in page tokens.

If the search index can decide conditions on text, a scan reads only the records of possible
matches (see search_rows.py). A page of a scan then pauses when its time slice expires, and it ends
when it is full, or has examined some messages and used up the time that the search index allows.

The position of a message in the order does not change when it is moved or copied (see
search_scans.py). In a full sort, the message number breaks ties. When threads are collapsed, a
message is listed if no other match in its thread sorts before it (see threads.py).
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mailraft.internal.v1 import record_pb2
from mailraft.mime import subjects
from mailraft.mime.collation import casefold_key
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.queries import deleted_mailboxes, queries, search_rows, search_scans
from mailraft.node.mailstore.queries.filters import (
    MessagePredicate,
    SearchCandidate,
    unsupported_error,
)
from mailraft.node.mailstore.queries.text_conditions import Pause, TextIndex
from mailraft.node.mailstore.queries.threads import ThreadCollapser, ThreadReader
from mailraft.v1 import message_pb2
from mailraft.wire.derived_text import format_address

EXAMINED_MAX = 2_000  # The maximum number of messages that one page of an index scan examines.
# On a busy node, a page can spend all its time waiting for the search index. The next page would
# wait again, so this one first examines this many messages.
EXAMINED_MIN = 256
UIDS_MAX = 100_000  # A page that lists only UIDs ends once it has this many.
SORT_KEYS_MAX = 4
# Text is sorted by a prefix of this length, because page tokens contain the sort key.
SORT_TEXT_MAX_BYTES = 128

_NUMBER = struct.Struct(">Q")
_BIAS = 1 << 63
_INVERTED = bytes(255 - byte for byte in range(256))
_SUBJECT_CHARS_MAX = (
    256  # Only this much of a subject is read, because the sender chooses its length.
)


class SortProperty(enum.IntEnum):
    """A message property that results can be sorted by.

    The values match mailraft.v1.SortProperty.
    """

    RECEIVED = 1
    UID = 2
    SENT = 3
    SIZE = 4
    SUBJECT = 5
    FROM = 6
    TO = 7
    # These are named after the conditions of a filter whose results they sort by.
    HAS_KEYWORD = 8
    ALL_IN_THREAD_HAVE_KEYWORD = 9
    SOME_IN_THREAD_HAVE_KEYWORD = 10


KEYWORD_SORTS = frozenset[int](each for each in SortProperty if each.name.endswith("_KEYWORD"))
SortKey = tuple[SortProperty, bool]  # The flag is True for descending order.
_Records = list[record_pb2.MessageRecord]


@dataclass(frozen=True, slots=True)
class SearchQuery:
    """The parameters of one page of a search.

    `mailbox` is 0 to search all mailboxes, and `sort` has at least one key. A page contains the
    messages that the predicate `test` does not rule out. It is full when it has `count` definite
    matches, or `texts` messages whose match depends on their text. `threads` reads mail threads
    (conversations) for the predicate. Because that can be slow, `threads` also signals when the
    search must pause so that other requests can run.
    """

    account_id: str
    mailbox: int
    test: MessagePredicate
    sort: Sequence[SortKey]
    count: int
    threads: ThreadReader
    texts: int = 1
    collapse: bool = False  # Return only the first match of each thread.
    # In a search of all mailboxes, use the cursor format that nodes before 0.4.0 do not support.
    by_number: bool = True
    # Ascending UID ranges that contain all matches, or empty if no such restriction is known.
    uids: Sequence[tuple[int, int]] = ()
    index: TextIndex | None = None  # With an index, the view must be pinned.
    # The caller needs only UIDs, so an indexed search may return matches in SearchPage.uids.
    uids_only: bool = False


@dataclass(slots=True)
class SearchPage:
    """One page of search results, including the candidates whose text must still be checked."""

    messages: list[record_pb2.MessageRecord] = field(default_factory=list)
    # For each message, the position at which a page that follows it would start.
    positions: list[bytes] = field(default_factory=list)
    examined: int = 0
    next_position: bytes = b""  # The position of the next page, or empty if the search is complete.
    # The numbers of the messages whose match depends on their text.
    undecided: set[int] = field(default_factory=set)
    # When threads are collapsed: for each message number, the earlier messages of its thread whose
    # match depends on their text. The message is omitted if any of them matches.
    earlier_candidates: dict[int, _Records] = field(default_factory=dict)
    # Further matches, in no particular order. Those after `next_position` must be ignored.
    uids: list[int] = field(default_factory=list)

    def add(
        self,
        record: record_pb2.MessageRecord,
        position: bytes,
        earlier_candidates: _Records,
        *,
        is_decided: bool,
    ) -> None:
        self.messages.append(record)
        self.positions.append(position)
        if not is_decided:
            self.undecided.add(record.message)
        if earlier_candidates:
            self.earlier_candidates[record.message] = earlier_candidates

    def is_full(self, query: SearchQuery) -> bool:
        undecided = len(self.undecided)
        return len(self.messages) - undecided >= query.count or undecided >= query.texts


# The generator yields wherever the search may be paused.
SearchTask = Generator[Pause, None, SearchPage]


def search(view: View, query: SearchQuery, position: bytes = b"") -> SearchTask:
    """Return a generator that computes the page of search results after `position`.

    An empty position gives the first page. Raises ScanLimitError if the page cannot be computed
    with bounded work, and ValueError for an invalid position.
    """
    assert is_scanned(query.sort), "only the query index sorts"
    return _search_by_scan(view, query, position)


def check_sort(sort: Sequence[SortKey], mailbox: int) -> None:
    if not mailbox and any(each is SortProperty.UID for each, _ in sort):
        raise unsupported_error("sorting by UID without a mailbox")


class PositionFormat(NamedTuple):
    """Computes the position of a message in a search, and converts a position to a sort key."""

    make: Callable[[record_pb2.MessageRecord], bytes]
    parse: Callable[[bytes], Any]


def get_position_format(query: SearchQuery, position: bytes) -> PositionFormat | None:
    """Return the positions of a search, or None if it uses the order of nodes before 0.4.0."""
    if not is_scanned(query.sort):
        make_key = make_sort_key_function(query.sort, query.mailbox)
        return PositionFormat(lambda record: make_key(SearchCandidate(record)), bytes)
    scan = _choose_scan(query, position)
    if isinstance(scan, search_scans.LegacyAccountScan):
        return None
    return PositionFormat(scan.make_cursor, scan.parse_cursor)


def is_scanned(sort: Sequence[SortKey]) -> bool:
    """Return whether the store has an index in this order."""
    return len(sort) == 1 and sort[0][0] in (SortProperty.RECEIVED, SortProperty.UID)


# ---- Searching by index scan ---------------------------------------------------------------------


def _choose_scan(query: SearchQuery, position: bytes) -> search_scans.IndexScan:
    sort_property, descending = query.sort[0]
    if query.mailbox:
        by_uid = sort_property is SortProperty.UID
        if by_uid and not descending:
            return search_scans.UidRangeScan(query.mailbox, query.uids or [(1, rules.UINT32_MAX)])
        return search_scans.MailboxScan(query.mailbox, by_uid=by_uid, descending=descending)
    if search_scans.is_account_cursor(position) if position else query.by_number:
        return search_scans.AccountScan(query.account_id, descending=descending)
    return search_scans.LegacyAccountScan(query.account_id, descending=descending)


def _search_by_scan(view: View, query: SearchQuery, position: bytes) -> SearchTask:
    prefix, cleared = queries.get_read_scope(view, query.account_id)
    scan = _choose_scan(query, position)
    threads, index = query.threads, query.index
    page, last = SearchPage(), b""
    collapse = None
    if query.collapse:
        collapse = ThreadCollapser(
            threads, query.mailbox, query.test, lambda each: scan.sort_key(each.record)
        )
    uids_only = index is not None and query.uids_only and not query.collapse
    if index is None:
        batches = search_rows.split_rows(scan.rows(view, prefix, position))
    else:
        selector = search_rows.RowSelector(
            view, query.account_id, query.mailbox, index, threads.pause
        )
        batches = selector.select_rows(scan, position, uids_only=uids_only)
    for batch in batches:
        if not isinstance(batch, search_rows.RowBatch):
            yield batch
            continue
        page.uids += batch.uids
        page.examined += len(batch.uids)
        for cursor, stored in _read_records(view, prefix, batch.rows):
            record = deleted_mailboxes.decode_visible_message(stored, cleared)
            if page.is_full(query) or (last and _must_end_page(query, page, record)):
                page.next_position = last
                return page
            last = cursor
            page.examined += 1
            if record is not None and scan.is_listed_at(record, cursor):
                yield from _examine(query, record, cursor, collapse, page, uids_only=uids_only)
            if index is not None:
                yield from threads.pause()
        if batch.is_last:
            break
        last = batch.last_cursor
        if index is not None and (index.is_expired() or len(page.uids) >= UIDS_MAX):
            page.next_position = last
            break
    return page


def _read_records(
    view: View, prefix: bytes, rows: list[search_scans.CursorRow]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the cursor and the serialized message record of each row."""
    for offset in range(0, len(rows), search_scans.CHUNK_ROWS):
        chunk = rows[offset : offset + search_scans.CHUNK_ROWS]
        stored = view.get_many(keys.message_records(prefix, [message for _, message in chunk]))
        for (cursor, _), each in zip(chunk, stored, strict=True):
            assert each is not None, "an index row refers to a missing message"
            yield cursor, each


def _must_end_page(
    query: SearchQuery, page: SearchPage, record: record_pb2.MessageRecord | None
) -> bool:
    """Return whether a page has done too much work to examine another record."""
    threads = query.threads
    if record is not None and _exceeds_thread_budget(threads, record.thread):
        return True
    if query.index is not None:
        return page.examined >= EXAMINED_MIN and query.index.is_expired()
    return page.examined >= EXAMINED_MAX or threads.paused or threads.should_yield()


def _examine(
    query: SearchQuery,
    record: record_pb2.MessageRecord,
    cursor: bytes,
    collapse: ThreadCollapser | None,
    page: SearchPage,
    *,
    uids_only: bool,
) -> Iterator[None]:
    """Add a message to a page, unless it is known not to belong in the results."""
    candidate = SearchCandidate(record)
    matches = yield from query.threads.evaluate(query.test, candidate)
    if matches and uids_only:
        page.uids.append(search_scans.parse_mailbox_cursor(cursor)[0])
    elif matches is not False:
        earlier = (yield from collapse.find_earlier_candidates(candidate)) if collapse else []
        if earlier is not None:
            page.add(record, cursor, earlier, is_decided=matches is True)


def _exceeds_thread_budget(threads: ThreadReader, thread: int) -> bool:
    """Return whether this page has read too many thread members to start another thread."""
    return threads.messages_read >= EXAMINED_MAX and thread not in threads


# ---- The keys of a full sort ---------------------------------------------------------------------


def make_sort_key_function(
    sort: Sequence[SortKey], mailbox: int
) -> Callable[[SearchCandidate], bytes]:
    """Return a function that computes a message's binary sort key, with its number as
    tiebreaker.
    """
    text_max_bytes = SORT_TEXT_MAX_BYTES // len(sort)

    def make(candidate: SearchCandidate) -> bytes:
        parts = []
        for sort_property, descending in sort:
            value = _get_sort_value(candidate, sort_property, mailbox)
            if isinstance(value, int):
                part = _NUMBER.pack(max(0, min(value + _BIAS, (1 << 64) - 1)))
            else:
                part = value[:text_max_bytes] + b"\0"
            parts.append(part.translate(_INVERTED) if descending else part)
        return b"".join(parts) + _NUMBER.pack(candidate.record.message)

    return make


def _get_sort_value(
    candidate: SearchCandidate, sort_property: SortProperty, mailbox: int
) -> int | bytes:
    record = candidate.record
    match sort_property:
        case SortProperty.RECEIVED:
            return record.internal_time_ms
        case SortProperty.SENT:
            sent_ms = candidate.sent_ms
            return record.internal_time_ms if sent_ms is None else sent_ms
        case SortProperty.SIZE:
            return record.size_bytes
        case SortProperty.UID:
            return next(each.uid for each in record.memberships if each.mailbox == mailbox)
        case _:
            return TEXT_KEYS[sort_property](candidate.derived.envelope)


def _encode_text(text: str) -> bytes:
    return text.replace("\0", "").encode("utf-8", "replace")[:SORT_TEXT_MAX_BYTES]


def _make_address_key(addresses: Sequence[message_pb2.Address]) -> bytes:
    if not addresses:
        return b""
    first = addresses[0]
    return _encode_text(casefold_key(first.name or format_address(first)))


TEXT_KEYS: Mapping[SortProperty, Callable[[message_pb2.Envelope], bytes]] = {
    SortProperty.SUBJECT: lambda envelope: _encode_text(base_subject(envelope.subject)),
    SortProperty.FROM: lambda envelope: _make_address_key(envelope.from_addrs),
    SortProperty.TO: lambda envelope: _make_address_key(envelope.to_addrs),
}


def base_subject(subject: str) -> str:
    """Return the sort key of a subject: its case-folded base subject (RFC 5256 section 2.1)."""
    # Folding comes first, so that a prefix in full-width characters is also removed.
    return subjects.extract_base_subject(
        casefold_key(" ".join(subject[:_SUBJECT_CHARS_MAX].split()))
    )[0]
