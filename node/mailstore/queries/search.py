"""Searches an account's messages page by page, with bounded work (RFC 8621 section 4.4).

The requested sort order determines the strategy:

- An index scan serves a sort by received time, or by UID in one mailbox. It resumes where the
  previous page ended. A page ends when it is full, after EXAMINED_MAX messages, or when its time
  slice expires. Messages may be added and removed between pages, and each message that stays is
  returned exactly once.
- Any other order needs a full sort. Each page examines all messages in scope and returns the first
  ones after the previous page, pausing whenever its time slice expires. The search is rejected if
  the scope has more than SORTED_MAX messages.

The position of a message in the order does not change when it is moved or copied (see
search_scans.py). In a full sort, the message number breaks ties. When threads are collapsed, a
message is listed if no other match in its thread sorts before it (see threads.py).
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import islice
from operator import itemgetter
from typing import Any

from mailraft.internal.v1 import record_pb2
from mailraft.mime import subjects
from mailraft.mime.collation import casefold_key
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import deleted_mailboxes, queries, search_walks
from mailraft.node.mailstore.queries.filters import Candidate, Test, unsupported
from mailraft.node.mailstore.queries.threads import Collapse, Threads
from mailraft.wire.derived_text import address_text

EXAMINED_MAX = 2_000  # The maximum number of messages that one page of an index scan examines.
SORTED_MAX = 10_000  # The maximum number of messages in the scope of a full sort.
SORT_KEYS_MAX = 4
# Text is sorted by a prefix of this length, because page tokens contain the sort key.
SORT_TEXT_MAX_BYTES = 128

_NUMBER = struct.Struct(">Q")
_BIAS = 1 << 63
_INVERTED = bytes(255 - byte for byte in range(256))
_SUBJECT_CHARS_MAX = (
    256  # Only this much of a subject is read, because the sender chooses its length.
)


class Property(enum.IntEnum):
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


SortKey = tuple[Property, bool]  # The flag is True for descending order.
_Records = list[record_pb2.MessageRecord]


@dataclass(frozen=True, slots=True)
class Query:
    """The parameters of one page of a search.

    `mailbox` is 0 to search all mailboxes, and `sort` has at least one key. A page contains the
    messages that the predicate `test` does not rule out. It is full when it has `count` definite
    matches, or `texts` messages whose match depends on their text. `threads` reads threads for the
    predicate and tells the search when its time slice has expired.
    """

    account_id: str
    mailbox: int
    test: Test
    sort: Sequence[SortKey]
    count: int
    threads: Threads
    texts: int = 1
    collapse: bool = False  # Return only the first match of each thread.
    # In a search of all mailboxes, use the cursor format that nodes before 0.4.0 do not support.
    by_number: bool = True
    # Ascending UID ranges that contain all matches, or empty if no such restriction is known.
    uids: Sequence[tuple[int, int]] = ()


@dataclass(slots=True)
class Found:
    """One page of search results, including the candidates whose text must still be checked."""

    messages: list[record_pb2.MessageRecord] = field(default_factory=list)
    # For each message, the position at which a page that follows it would start.
    positions: list[bytes] = field(default_factory=list)
    examined: int = 0
    following: bytes = b""  # The position of the next page, or empty if the search is complete.
    # The numbers of the messages whose match depends on their text.
    unsure: set[int] = field(default_factory=set)
    # When threads are collapsed: for each message number, the earlier messages of its thread whose
    # match depends on their text. The message is omitted if any of them matches.
    rivals: dict[int, _Records] = field(default_factory=dict)

    def add(
        self, record: record_pb2.MessageRecord, position: bytes, rivals: _Records, *, sure: bool
    ) -> None:
        self.messages.append(record)
        self.positions.append(position)
        if not sure:
            self.unsure.add(record.message)
        if rivals:
            self.rivals[record.message] = rivals

    def full(self, query: Query) -> bool:
        unsure = len(self.unsure)
        return len(self.messages) - unsure >= query.count or unsure >= query.texts


Work = Generator[None, None, Found]  # The generator yields wherever the search may be paused.


def search(view: View, query: Query, position: bytes = b"") -> Work:
    """Return a generator that computes the page of search results after `position`.

    An empty position gives the first page. Raises FILTER_UNSUPPORTED for a sort order that cannot
    be paged in bounded memory, and ValueError for an invalid position.
    """
    first, _ = query.sort[0]
    if not query.mailbox and any(wanted is Property.UID for wanted, _ in query.sort):
        raise unsupported("sorting by UID without a mailbox")
    if len(query.sort) == 1 and first in (Property.RECEIVED, Property.UID):
        return _walk(view, query, position)
    return _sorted(view, query, position)


# ---- Searching by index scan ---------------------------------------------------------------------


def _walk_for(query: Query, position: bytes) -> search_walks.Walk:
    wanted, descending = query.sort[0]
    if query.mailbox:
        by_uid = wanted is Property.UID
        if by_uid and query.uids and not descending:
            return search_walks.AmongUids(query.mailbox, query.uids)
        return search_walks.InMailbox(query.mailbox, by_uid=by_uid, descending=descending)
    if search_walks.is_in_all(position) if position else query.by_number:
        return search_walks.InAll(query.account_id, descending=descending)
    return search_walks.InAllByMailbox(query.account_id, descending=descending)


def _walk(view: View, query: Query, position: bytes) -> Work:
    prefix, cleared = queries.readable(view, query.account_id)
    walk = _walk_for(query, position)
    threads = query.threads
    found, last = Found(), b""
    collapse = _collapse(query, lambda each: walk.key(each.record))
    rows = walk.rows(view, prefix, position)
    while chunk := list(islice(rows, search_walks.ROWS_AT_ONCE)):
        stored = view.get_many(keys.messages_named(prefix, [message for _, message in chunk]))
        for (place, _), each in zip(chunk, stored, strict=True):
            assert each is not None, "an index row refers to a missing message"
            record = deleted_mailboxes.message(each, cleared)
            late = threads.paused or threads.over()
            late = late or (record is not None and _costs_too_much(threads, record.thread))
            if found.full(query) or found.examined >= EXAMINED_MAX or (last and late):
                found.following = last
                return found
            last = place
            found.examined += 1
            if record is None or not walk.shows(record, place):
                continue
            candidate = Candidate(record)
            matches = yield from threads.tested(query.test, candidate)
            if matches is False:
                continue
            before = (yield from collapse.before(candidate)) if collapse else []
            if before is not None:
                found.add(record, last, before, sure=matches is True)
    return found


def _collapse(query: Query, key_of: Callable[[Candidate], Any]) -> Collapse | None:
    if not query.collapse:
        return None
    return Collapse(query.threads, query.mailbox, query.test, key_of)


def _costs_too_much(threads: Threads, thread: int) -> bool:
    """Return whether this page has read too many thread members to start another thread."""
    return threads.read >= EXAMINED_MAX and thread not in threads


# ---- Searching by full sort ----------------------------------------------------------------------


def _sorted(view: View, query: Query, position: bytes) -> Work:
    if len(query.sort) > SORT_KEYS_MAX:
        raise unsupported(f"sorting by more than {SORT_KEYS_MAX} properties")
    prefix, cleared = queries.readable(view, query.account_id)
    _check_scope(view, query, cleared)
    key_of = _key_maker(query.sort, query.mailbox)
    collapse = _collapse(query, key_of)
    found = Found()
    rows: list[tuple[bytes, record_pb2.MessageRecord, _Records, bool]] = []
    most = query.count + query.texts  # The maximum number of results in a page.
    for records in _scope(view, prefix, query, cleared):
        for record in records:
            found.examined += 1
            yield from query.threads.pause()
            candidate = Candidate(record)
            matches = yield from query.threads.tested(query.test, candidate)
            if matches is False:
                continue
            key = key_of(candidate)
            if key <= position:
                continue
            before = (yield from collapse.before(candidate)) if collapse else []
            if before is not None:
                rows.append((key, record, before, matches is True))
        if len(rows) > most + search_walks.ROWS_AT_ONCE:
            rows = nsmallest(most, rows, key=itemgetter(0))
    for key, record, before, sure in nsmallest(most, rows, key=itemgetter(0)):
        if found.full(query):
            found.following = found.positions[-1]
            break
        found.add(record, key, before, sure=sure)
    return found


def _check_scope(view: View, query: Query, cleared: deleted_mailboxes.Cleared) -> None:
    if query.mailbox:
        total = queries.mailbox(view, query.account_id, query.mailbox).total_messages
    elif not cleared:  # Otherwise the account's counter includes the messages of deleted mailboxes.
        total = queries.account(view, query.account_id).used_messages
    else:
        total = sum(each.total_messages for each in search_walks.filled(view, query.account_id))
    if total > SORTED_MAX:
        raise unsupported(f"sorting more than {SORTED_MAX} messages in this order")


def _scope(
    view: View, prefix: bytes, query: Query, cleared: deleted_mailboxes.Cleared
) -> Iterator[list[record_pb2.MessageRecord]]:
    """Return an iterator over chunks of the messages in a search's scope, each message once."""
    if query.mailbox:
        return _of_mailboxes(view, prefix, [query.mailbox], cleared)
    if cleared:  # Use the mailbox indexes, because deleted messages may far outnumber the others.
        filled = [each.mailbox for each in search_walks.filled(view, query.account_id)]
        return _of_mailboxes(view, prefix, filled, cleared)
    return _of_account(view, prefix)


def _of_mailboxes(
    view: View, prefix: bytes, mailboxes: Sequence[int], cleared: deleted_mailboxes.Cleared
) -> Iterator[list[record_pb2.MessageRecord]]:
    # The indexes are read in one go, so a message that moves between two mailboxes while the search
    # pauses is not missed.
    listed = list(
        dict.fromkeys(
            message
            for each in mailboxes
            for _, message in view.scan(
                keys.uid_mailbox(prefix, each), keys.after(keys.uid_mailbox(prefix, each))
            )
        )
    )
    for at in range(0, len(listed), search_walks.ROWS_AT_ONCE):
        chunk = listed[at : at + search_walks.ROWS_AT_ONCE]
        found = []
        for stored in view.get_many(keys.messages_named(prefix, chunk)):
            record = deleted_mailboxes.message(stored, cleared) if stored else None
            if record and any(each.mailbox in mailboxes for each in record.memberships):
                found.append(record)
        yield found


def _of_account(view: View, prefix: bytes) -> Iterator[list[record_pb2.MessageRecord]]:
    start = keys.message_record(prefix)
    end = keys.after(start[:-8])
    while chunk := list(islice(view.scan(start, end), search_walks.ROWS_AT_ONCE)):
        yield [record_pb2.MessageRecord.FromString(stored) for _, stored in chunk]
        start = chunk[-1][0] + b"\0"


def _key_maker(sort: Sequence[SortKey], mailbox: int) -> Callable[[Candidate], bytes]:
    """Return a function that computes a message's binary sort key, with its number as
    tiebreaker.
    """
    text_max_bytes = SORT_TEXT_MAX_BYTES // len(sort)

    def make(candidate: Candidate) -> bytes:
        parts = []
        for wanted, descending in sort:
            value = _value(candidate, wanted, mailbox)
            if isinstance(value, int):
                part = _NUMBER.pack(max(0, min(value + _BIAS, (1 << 64) - 1)))
            else:
                part = value.replace("\0", "").encode("utf-8", "replace")[:text_max_bytes] + b"\0"
            parts.append(part.translate(_INVERTED) if descending else part)
        return b"".join(parts) + _NUMBER.pack(candidate.record.message)

    return make


def _value(candidate: Candidate, wanted: Property, mailbox: int) -> int | str:
    record = candidate.record
    match wanted:
        case Property.RECEIVED:
            return record.internal_time_ms
        case Property.SENT:
            sent_ms = candidate.sent_ms
            return record.internal_time_ms if sent_ms is None else sent_ms
        case Property.SIZE:
            return record.size_bytes
        case Property.UID:
            return next(each.uid for each in record.memberships if each.mailbox == mailbox)
        case Property.SUBJECT:
            return base_subject(candidate.derived.envelope.subject)
        case _:
            envelope = candidate.derived.envelope
            addresses = envelope.from_addrs if wanted is Property.FROM else envelope.to_addrs
            first = next(iter(addresses), None)
            return "" if first is None else casefold_key(first.name or address_text(first))


def base_subject(subject: str) -> str:
    """Return the sort key of a subject: its case-folded base subject (RFC 5256 section 2.1)."""
    # Folding comes first, so that a prefix in full-width characters is also removed.
    return subjects.base_subject(casefold_key(" ".join(subject[:_SUBJECT_CHARS_MAX].split())))[0]
