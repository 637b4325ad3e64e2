"""The index scans that produce search candidates in order, and their cursors.

The cursor of a message must not change while the message exists, whatever happens to it between
pages. Within one mailbox, the cursor consists of the received time and the UID. Across all
mailboxes, it consists of the received time and the message number, because UIDs change when a
message is moved or copied.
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

# Rows are read in chunks of this size so that no iterator stays open while other rows are read.
ROWS_AT_ONCE = 64
# The maximum number of rows with the same received time that a page sorts by message number.
TIED_MAX = 2_000

_IN_MAILBOX = struct.Struct(">qII")  # The received time (0 in UID order), the mailbox and the UID.
_IN_ALL = struct.Struct(">Bq8s")  # The byte 1, the received time and the encoded message number.
_TIME = itemgetter(0)

_Key = tuple[int, ...]
# The received time (0 in UID order), the mailbox, the UID and the message number.
_Row = tuple[int, int, int, bytes]


class Walk(Protocol):
    """A scan of an account's messages in one sort order and direction."""

    def rows(self, view: View, prefix: bytes, place: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the cursor and the encoded number of each message that follows `cursor`.

        An empty cursor starts at the first message. Raises ValueError if the cursor belongs to a
        different kind of scan.
        """

    def shows(self, record: record_pb2.MessageRecord, place: bytes) -> bool:
        """Return whether the message belongs in the results at this cursor.

        A scan can encounter a message several times, but lists it at no more than one cursor.
        """

    def key(self, record: record_pb2.MessageRecord) -> _Key:
        """Return a key that sorts messages in the order of this scan."""


def place_in_mailbox(mailbox: int, uid: int, received_ms: int) -> bytes:
    """Return the cursor of a message in one mailbox. In UID order, `received_ms` must be 0."""
    return _IN_MAILBOX.pack(received_ms, mailbox, uid)


def uid_and_time(place: bytes) -> tuple[int, int]:
    """Return the UID and the received time that a cursor within one mailbox contains."""
    received_ms, _, uid = _IN_MAILBOX.unpack(place)
    return uid, received_ms


def is_in_all(place: bytes) -> bool:
    """Return whether a cursor belongs to a scan of all mailboxes (AccountScan)."""
    return len(place) == _IN_ALL.size


class InMailbox:
    """A scan of one mailbox, ordered by UID or by received time and then UID."""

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
        """Return the index key that bounds a scan which resumes after `cursor`.

        The key is the inclusive start of an ascending scan or the exclusive end of a descending
        scan.
        """
        time_ms, last_mailbox, uid = place
        if self._by_uid:
            key = keys.uid(prefix, mailbox, uid)
        elif mailbox == last_mailbox:
            key = keys.received(prefix, mailbox, time_ms, uid)
        else:
            # In another mailbox, the rows with the same time all precede or all follow the cursor.
            before = mailbox < last_mailbox
            return keys.received(prefix, mailbox, time_ms + 1 if before else time_ms, 0)
        return key if self._descending else key + b"\x00"


class AmongUids(InMailbox):
    """A scan of some UID ranges of one mailbox in ascending order. The ranges may overlap."""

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
    """A scan of all mailboxes by received time, mailbox and UID, as nodes before 0.4.0 do it.

    A message is listed in its lowest-numbered mailbox. A message that is moved between two pages
    can be returned twice or missed.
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
    """A scan of all mailboxes of an account, ordered by received time and message number."""

    def __init__(self, account_id: str, *, descending: bool) -> None:
        self._account_id, self._descending = account_id, descending

    def rows(self, view: View, prefix: bytes, place: bytes) -> Iterator[tuple[bytes, bytes]]:
        if place and not is_in_all(place):
            raise ValueError("the cursor does not belong to this search")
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
                # Restart after this received time, so that its remaining index rows are skipped.
                if too_many:
                    from_ms, last = time_ms, b""
                    break
            else:
                return

    def shows(self, record: record_pb2.MessageRecord, place: bytes) -> bool:
        """Return whether the message has the received time of the cursor.

        When very many messages share a received time, the scan visits every message of the account,
        and this check discards the others.
        """
        return bool(record.internal_time_ms == _IN_ALL.unpack(place)[1])

    def key(self, record: record_pb2.MessageRecord) -> _Key:
        time_ms, number = record.internal_time_ms, record.message
        return (-time_ms, -number) if self._descending else (time_ms, number)

    def _behind(self, messages: list[bytes], last: bytes) -> list[bytes]:
        if len(messages) == 1 and not last:  # This is by far the most common case.
            return messages
        found = sorted(set(messages), reverse=self._descending)
        if not last:
            return found
        return [each for each in found if (each < last if self._descending else each > last)]

    def _by_time(
        self, view: View, prefix: bytes, from_ms: int | None, last: bytes
    ) -> Iterator[_Row]:
        """Return the index rows of all mailboxes after `from_ms`, merged by received time.

        If `last` is not empty, the rows at exactly `from_ms` are included.
        """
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
        """Yield the encoded numbers of all the account's messages that follow the number `last`."""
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
        raise ValueError("the cursor does not belong to this search")
    return _IN_MAILBOX.unpack(place) if place else None


def filled(view: View, account_id: str) -> Iterator[record_pb2.MailboxRecord]:
    """Yield the mailboxes of an account that contain at least one message."""
    after = 0
    while True:
        page, after = queries.mailboxes(view, account_id, after, queries.ROWS_MAX)
        yield from (each for each in page if each.total_messages)
        if not after:
            return


def _walk(
    view: View, mailbox: int, start: bytes, end: bytes, *, by_uid: bool, descending: bool
) -> Iterator[_Row]:
    """Yield the decoded index rows of one mailbox whose keys satisfy start <= key < end."""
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
