"""The orders in which a search walks index rows, and the places at which pages end.

A place must stay what it is while the message stays, whatever happens to it in between. In one
mailbox a message has its received time and its UID. In all mailboxes it has its received time and
its number: its UIDs come and go as it is moved and linked.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from typing import Protocol

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import queries

# No scan stays open while others are read.
ROWS_AT_ONCE = 64
# Rows of one received time that a page sorts by the numbers of their messages: about 10 ms.
TIED_MAX = 2_000

_IN_MAILBOX = struct.Struct(">qII")  # received time (0 by UID), mailbox, UID
_IN_ALL = struct.Struct(">Bq8s")  # 1, received time, message as index rows name it
_TIME = itemgetter(0)

_Key = tuple[int, ...]
_Row = tuple[int, int, int, bytes]  # received time (0 by UID), mailbox, UID, message


class Walk(Protocol):
    """One order, one direction."""

    def rows(self, view: View, prefix: bytes, place: bytes) -> Iterator[tuple[bytes, bytes]]:
        """What lies behind a place (empty: everything), as places and messages.

        Raises ValueError for a place of another walk.
        """

    def shows(self, record: record_pb2.MessageRecord, place: bytes) -> bool:
        """Whether the message is found at this place: each is at one at most."""

    def key(self, record: record_pb2.MessageRecord) -> _Key:
        """Sorts messages as they are walked."""


def place_in_mailbox(mailbox: int, uid: int, received_ms: int) -> bytes:
    """Behind a message of a mailbox; by UID without its time."""
    return _IN_MAILBOX.pack(received_ms, mailbox, uid)


def uid_and_time(place: bytes) -> tuple[int, int]:
    """Of a place in a mailbox."""
    received_ms, _, uid = _IN_MAILBOX.unpack(place)
    return uid, received_ms


def is_in_all(place: bytes) -> bool:
    """Whether it is a place of InAll."""
    return len(place) == _IN_ALL.size


class InMailbox:
    """One mailbox by UID, or by received time and UID."""

    def __init__(self, mailbox: int, *, by_uid: bool, descending: bool) -> None:
        self._mailbox, self._by_uid, self._descending = mailbox, by_uid, descending

    def rows(self, view: View, prefix: bytes, place: bytes) -> Iterator[tuple[bytes, bytes]]:
        for time_ms, mailbox, uid, message in self._rows(view, prefix, _opened(place)):
            yield _IN_MAILBOX.pack(time_ms, mailbox, uid), message

    def shows(self, record: record_pb2.MessageRecord, place: bytes) -> bool:
        return True

    def key(self, record: record_pb2.MessageRecord) -> _Key:
        mailbox = self._shown_in(record)
        uid = next(each.uid for each in record.memberships if each.mailbox == mailbox)
        time_ms = 0 if self._by_uid else record.internal_time_ms
        return (-time_ms, -mailbox, -uid) if self._descending else (time_ms, mailbox, uid)

    def _shown_in(self, record: record_pb2.MessageRecord) -> int:
        return self._mailbox

    def _rows(
        self, view: View, prefix: bytes, place: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        return self._rows_of(self._mailbox, view, prefix, place)

    def _rows_of(
        self, mailbox: int, view: View, prefix: bytes, place: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        whole = (keys.uid_mailbox if self._by_uid else keys.received_mailbox)(prefix, mailbox)
        start, end = whole, keys.after(whole)
        if place is not None:
            bound = self._bound(mailbox, prefix, place)
            start, end = (start, bound) if self._descending else (bound, end)
        return _walk(view, mailbox, start, end, by_uid=self._by_uid, descending=self._descending)

    def _bound(self, mailbox: int, prefix: bytes, place: tuple[int, int, int]) -> bytes:
        """The first key behind a place; descending: the one that ends what is behind."""
        time_ms, last_mailbox, uid = place
        if self._by_uid:
            key = keys.uid(prefix, mailbox, uid)
        elif mailbox == last_mailbox:
            key = keys.received(prefix, mailbox, time_ms, uid)
        else:
            # Rows of the same time in other mailboxes come before or behind as a whole.
            before = mailbox < last_mailbox
            return keys.received(prefix, mailbox, time_ms + 1 if before else time_ms, 0)
        return key if self._descending else key + b"\x00"


class AmongUids(InMailbox):
    """Some ranges of one mailbox by rising UID. They may overlap."""

    def __init__(self, mailbox: int, ranges: Sequence[tuple[int, int]]) -> None:
        super().__init__(mailbox, by_uid=True, descending=False)
        self._ranges = ranges

    def _rows(
        self, view: View, prefix: bytes, place: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        mailbox, done = self._mailbox, place[2] if place else 0
        for first, last in self._ranges:
            if last > done:
                start = keys.uid(prefix, mailbox, max(first, done + 1))
                end = keys.uid(prefix, mailbox, last) + b"\0"
                yield from _walk(view, mailbox, start, end, by_uid=True, descending=False)
                done = last


class InAllByMailbox(InMailbox):
    """All mailboxes by received time, mailbox and UID, as nodes before 0.4.0 do it: a message shows
    in its lowest mailbox. One that is moved between two pages may be found twice, or never.
    """

    def __init__(self, account_id: str, *, descending: bool) -> None:
        super().__init__(0, by_uid=False, descending=descending)
        self._account_id = account_id

    def shows(self, record: record_pb2.MessageRecord, place: bytes) -> bool:
        return bool(self._shown_in(record) == _IN_MAILBOX.unpack(place)[1])

    def _shown_in(self, record: record_pb2.MessageRecord) -> int:
        return min(each.mailbox for each in record.memberships)

    def _rows(
        self, view: View, prefix: bytes, place: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        each = [
            self._rows_of(found.mailbox, view, prefix, place)
            for found in filled(view, self._account_id)
        ]
        return merge(*each, key=lambda row: row[:3], reverse=self._descending)


class InAll:
    """All mailboxes by received time and message number."""

    def __init__(self, account_id: str, *, descending: bool) -> None:
        self._account_id, self._descending = account_id, descending

    def rows(self, view: View, prefix: bytes, place: bytes) -> Iterator[tuple[bytes, bytes]]:
        if place and not is_in_all(place):
            raise ValueError("not a place of this search")
        _, from_ms, last = _IN_ALL.unpack(place) if place else (1, None, b"")
        while True:
            for time_ms, tied in groupby(self._by_time(view, prefix, from_ms, last), _TIME):
                if time_ms != from_ms:
                    last = b""
                messages = [row[3] for row in islice(tied, TIED_MAX + 1)]
                too_many = len(messages) > TIED_MAX
                for message in (
                    self._by_number(view, prefix, last)
                    if too_many
                    else self._behind(messages, last)
                ):
                    yield _IN_ALL.pack(1, time_ms, message), message
                if too_many:  # on behind them: their other rows are not looked at
                    from_ms, last = time_ms, b""
                    break
            else:
                return

    def shows(self, record: record_pb2.MessageRecord, place: bytes) -> bool:
        """Among very many of one time all messages of the account come by."""
        return bool(record.internal_time_ms == _IN_ALL.unpack(place)[1])

    def key(self, record: record_pb2.MessageRecord) -> _Key:
        time_ms, number = record.internal_time_ms, record.message
        return (-time_ms, -number) if self._descending else (time_ms, number)

    def _behind(self, messages: list[bytes], last: bytes) -> list[bytes]:
        if len(messages) == 1 and not last:  # nearly always
            return messages
        found = sorted(set(messages), reverse=self._descending)
        if not last:
            return found
        return [each for each in found if (each < last if self._descending else each > last)]

    def _by_time(
        self, view: View, prefix: bytes, from_ms: int | None, last: bytes
    ) -> Iterator[_Row]:
        """Rows behind a time; with `last` those of that time too."""
        each = []
        for found in filled(view, self._account_id):
            mailbox = found.mailbox
            whole = keys.received_mailbox(prefix, mailbox)
            start, end = whole, keys.after(whole)
            if from_ms is not None:
                later = bool(last) == self._descending
                bound = keys.received(prefix, mailbox, from_ms + 1 if later else from_ms)
                start, end = (start, bound) if self._descending else (bound, end)
            rows = _walk(view, mailbox, start, end, by_uid=False, descending=self._descending)
            each.append(rows)
        return merge(*each, key=_TIME, reverse=self._descending)

    def _by_number(self, view: View, prefix: bytes, last: bytes) -> Iterator[bytes]:
        """All messages of the account behind one."""
        whole = keys.message_record(prefix)[:-8]
        start, end = whole, keys.after(whole)
        if last:
            start, end = (start, whole + last) if self._descending else (whole + last + b"\0", end)
        while chunk := [
            key for key, _ in islice(view.scan(start, end, reverse=self._descending), ROWS_AT_ONCE)
        ]:
            yield from (key[-8:] for key in chunk)
            start, end = (start, chunk[-1]) if self._descending else (chunk[-1] + b"\0", end)


def _opened(place: bytes) -> tuple[int, int, int] | None:
    if place and len(place) != _IN_MAILBOX.size:
        raise ValueError("not a place of this search")
    return _IN_MAILBOX.unpack(place) if place else None


def filled(view: View, account_id: str) -> Iterator[record_pb2.MailboxRecord]:
    """The mailboxes that hold messages."""
    after = 0
    while True:
        page, after = queries.mailboxes(view, account_id, after, queries.ROWS_MAX)
        yield from (each for each in page if each.total_messages)
        if not after:
            return


def _walk(
    view: View, mailbox: int, start: bytes, end: bytes, *, by_uid: bool, descending: bool
) -> Iterator[_Row]:
    """Index rows of one mailbox with start <= key < end."""
    while True:
        last = b""
        rows = view.scan(start, end, reverse=descending)
        for _ in range(ROWS_AT_ONCE):
            key, message = next(rows, (b"", b""))
            if not key:
                return
            last = key
            if by_uid:
                yield 0, mailbox, keys.uid_of(key), message
            else:
                time_ms, uid = keys.received_of(key)
                yield time_ms, mailbox, uid, message
        start, end = (start, last) if descending else (last + b"\x00", end)
