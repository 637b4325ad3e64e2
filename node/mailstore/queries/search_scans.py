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
from itertools import chain, groupby, islice
from operator import itemgetter
from typing import Protocol

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import queries

# Rows are read in chunks of this size so that no iterator stays open while other rows are read.
CHUNK_ROWS = 64
# The maximum number of rows with the same received time that a page sorts by message number.
TIED_MAX = 2_000

# The received time (0 in UID order), the mailbox and the UID.
_MAILBOX_CURSOR = struct.Struct(">qII")
# The byte 1, the received time and the encoded message number.
_ACCOUNT_CURSOR = struct.Struct(">Bq8s")
_TIME = itemgetter(0)

CursorRow = tuple[bytes, bytes]  # A cursor and the encoded number of its message.
_Key = tuple[int, ...]
# The received time (0 in UID order), the mailbox, the UID and the message number.
_Row = tuple[int, int, int, bytes]


class IndexScan(Protocol):
    """A scan of an account's messages in one sort order and direction."""

    def rows(self, view: View, prefix: bytes, cursor: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the cursor and the encoded number of each message that follows `cursor`.

        An empty cursor starts at the first message. Raises ValueError if the cursor belongs to a
        different kind of scan.
        """

    def is_listed_at(self, record: record_pb2.MessageRecord, cursor: bytes) -> bool:
        """Return whether the message belongs in the results at this cursor.

        A scan can encounter a message several times, but lists it at no more than one cursor.
        """

    def sort_key(self, record: record_pb2.MessageRecord) -> _Key:
        """Return a key that sorts messages in the order of this scan."""

    def make_cursor(self, record: record_pb2.MessageRecord) -> bytes:
        """Return the cursor at which this scan lists a message."""

    def parse_cursor(self, cursor: bytes) -> _Key:
        """Return the sort key of the message at a cursor. Raises ValueError as `rows` does."""


def make_mailbox_cursor(mailbox: int, uid: int, received_ms: int) -> bytes:
    """Return the cursor of a message in one mailbox. In UID order, `received_ms` must be 0."""
    return _MAILBOX_CURSOR.pack(received_ms, mailbox, uid)


def parse_mailbox_cursor(cursor: bytes) -> tuple[int, int]:
    """Return the UID and the received time that a cursor within one mailbox contains."""
    received_ms, _, uid = _MAILBOX_CURSOR.unpack(cursor)
    return uid, received_ms


def is_account_cursor(cursor: bytes) -> bool:
    """Return whether a cursor belongs to a scan of all mailboxes (AccountScan)."""
    return len(cursor) == _ACCOUNT_CURSOR.size


class MailboxScan:
    """A scan of one mailbox, ordered by UID or by received time and then UID."""

    def __init__(self, mailbox: int, *, by_uid: bool, descending: bool) -> None:
        self._mailbox, self._by_uid, self._descending = mailbox, by_uid, descending

    def rows(self, view: View, prefix: bytes, cursor: bytes) -> Iterator[tuple[bytes, bytes]]:
        for time_ms, mailbox, uid, message in self._rows(view, prefix, _decode_cursor(cursor)):
            yield _MAILBOX_CURSOR.pack(time_ms, mailbox, uid), message

    def is_listed_at(self, record: record_pb2.MessageRecord, cursor: bytes) -> bool:
        return True

    def sort_key(self, record: record_pb2.MessageRecord) -> _Key:
        return self.parse_cursor(self.make_cursor(record))

    def make_cursor(self, record: record_pb2.MessageRecord) -> bytes:
        mailbox = self._choose_mailbox(record)
        uid = next(each.uid for each in record.memberships if each.mailbox == mailbox)
        return make_mailbox_cursor(mailbox, uid, 0 if self._by_uid else record.internal_time_ms)

    def parse_cursor(self, cursor: bytes) -> _Key:
        time_ms, mailbox, uid = _decode_cursor(cursor) or (0, 0, 0)
        return (-time_ms, -mailbox, -uid) if self._descending else (time_ms, mailbox, uid)

    def _choose_mailbox(self, record: record_pb2.MessageRecord) -> int:
        return self._mailbox

    def _rows(
        self, view: View, prefix: bytes, cursor: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        return self._scan_mailbox(self._mailbox, view, prefix, cursor)

    def _scan_mailbox(
        self, mailbox: int, view: View, prefix: bytes, cursor: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        index_prefix = (keys.uid_mailbox if self._by_uid else keys.received_mailbox)(
            prefix, mailbox
        )
        start, end = index_prefix, keys.prefix_end(index_prefix)
        if cursor is not None:
            bound = self._compute_bound(mailbox, prefix, cursor)
            start, end = (start, bound) if self._descending else (bound, end)
        return _scan_index(
            view, mailbox, start, end, by_uid=self._by_uid, descending=self._descending
        )

    def _compute_bound(self, mailbox: int, prefix: bytes, cursor: tuple[int, int, int]) -> bytes:
        """Return the index key that bounds a scan which resumes after `cursor`.

        The key is the inclusive start of an ascending scan or the exclusive end of a descending
        scan.
        """
        time_ms, last_mailbox, uid = cursor
        if self._by_uid:
            sort_key = keys.uid(prefix, mailbox, uid)
        elif mailbox == last_mailbox:
            sort_key = keys.received_index(prefix, mailbox, time_ms, uid)
        else:
            # In another mailbox, the rows with the same time all precede or all follow the cursor.
            before = mailbox < last_mailbox
            return keys.received_index(prefix, mailbox, time_ms + 1 if before else time_ms, 0)
        return sort_key if self._descending else sort_key + b"\x00"


class UidRangeScan(MailboxScan):
    """A scan of some UID ranges of one mailbox in ascending order. The ranges may overlap."""

    def __init__(self, mailbox: int, ranges: Sequence[tuple[int, int]]) -> None:
        super().__init__(mailbox, by_uid=True, descending=False)
        self._ranges = ranges

    def read_uid_rows(
        self, view: View, prefix: bytes, cursor: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return the undecoded rows of the UID index that follow `cursor`, from a pinned view."""
        bounds = self._list_bounds(prefix, _decode_cursor(cursor))
        return chain.from_iterable(view.scan(start, end) for start, end in bounds)

    def _rows(
        self, view: View, prefix: bytes, cursor: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        for start, end in self._list_bounds(prefix, cursor):
            yield from _scan_index(view, self._mailbox, start, end, by_uid=True, descending=False)

    def _list_bounds(
        self, prefix: bytes, cursor: tuple[int, int, int] | None
    ) -> Iterator[tuple[bytes, bytes]]:
        mailbox, last_scanned_uid = self._mailbox, cursor[2] if cursor else 0
        for first, last in self._ranges:
            if last > last_scanned_uid:
                start = keys.uid(prefix, mailbox, max(first, last_scanned_uid + 1))
                yield start, keys.uid(prefix, mailbox, last) + b"\0"
                last_scanned_uid = last


class LegacyAccountScan(MailboxScan):
    """A scan of all mailboxes by received time, mailbox and UID, as nodes before 0.4.0 do it.

    A message is listed in its lowest-numbered mailbox. A message that is moved between two pages
    can be returned twice or missed.
    """

    def __init__(self, account_id: str, *, descending: bool) -> None:
        super().__init__(0, by_uid=False, descending=descending)
        self._account_id = account_id

    def is_listed_at(self, record: record_pb2.MessageRecord, cursor: bytes) -> bool:
        return bool(self._choose_mailbox(record) == _MAILBOX_CURSOR.unpack(cursor)[1])

    def _choose_mailbox(self, record: record_pb2.MessageRecord) -> int:
        return min(each.mailbox for each in record.memberships)

    def _rows(
        self, view: View, prefix: bytes, cursor: tuple[int, int, int] | None
    ) -> Iterator[_Row]:
        each = [
            self._scan_mailbox(mailbox_record.mailbox, view, prefix, cursor)
            for mailbox_record in list_nonempty_mailboxes(view, self._account_id)
        ]
        return merge(*each, key=lambda row: row[:3], reverse=self._descending)


class AccountScan:
    """A scan of all mailboxes of an account, ordered by received time and message number."""

    def __init__(self, account_id: str, *, descending: bool) -> None:
        self._account_id, self._descending = account_id, descending

    def rows(self, view: View, prefix: bytes, cursor: bytes) -> Iterator[tuple[bytes, bytes]]:
        if cursor and not is_account_cursor(cursor):
            raise ValueError("the cursor does not belong to this search")
        _, from_ms, last = _ACCOUNT_CURSOR.unpack(cursor) if cursor else (1, None, b"")
        while True:
            for time_ms, tied in groupby(self._scan_by_time(view, prefix, from_ms, last), _TIME):
                if time_ms != from_ms:
                    last = b""
                messages = [row[3] for row in islice(tied, TIED_MAX + 1)]
                too_many = len(messages) > TIED_MAX
                for message in (
                    self._scan_by_number(view, prefix, last)
                    if too_many
                    else self._sort_after(messages, last)
                ):
                    yield _ACCOUNT_CURSOR.pack(1, time_ms, message), message
                # Restart after this received time, so that its remaining index rows are skipped.
                if too_many:
                    from_ms, last = time_ms, b""
                    break
            else:
                return

    def is_listed_at(self, record: record_pb2.MessageRecord, cursor: bytes) -> bool:
        """Return whether the message has the received time of the cursor.

        When very many messages share a received time, the scan visits every message of the account,
        and this check discards the others.
        """
        return bool(record.internal_time_ms == _ACCOUNT_CURSOR.unpack(cursor)[1])

    def sort_key(self, record: record_pb2.MessageRecord) -> _Key:
        time_ms, number = record.internal_time_ms, record.message
        return (-time_ms, -number) if self._descending else (time_ms, number)

    def make_cursor(self, record: record_pb2.MessageRecord) -> bytes:
        return _ACCOUNT_CURSOR.pack(1, record.internal_time_ms, keys.U64.pack(record.message))

    def parse_cursor(self, cursor: bytes) -> _Key:
        if not is_account_cursor(cursor):
            raise ValueError("the cursor does not belong to this search")
        _, time_ms, encoded = _ACCOUNT_CURSOR.unpack(cursor)
        number = int.from_bytes(encoded)
        return (-time_ms, -number) if self._descending else (time_ms, number)

    def _sort_after(self, messages: list[bytes], last: bytes) -> list[bytes]:
        if len(messages) == 1 and not last:  # This is by far the most common case.
            return messages
        ordered = sorted(set(messages), reverse=self._descending)
        if not last:
            return ordered
        return [each for each in ordered if (each < last if self._descending else each > last)]

    def _scan_by_time(
        self, view: View, prefix: bytes, from_ms: int | None, last: bytes
    ) -> Iterator[_Row]:
        """Return the index rows of all mailboxes after `from_ms`, merged by received time.

        If `last` is not empty, the rows at exactly `from_ms` are included.
        """
        each = []
        for mailbox_record in list_nonempty_mailboxes(view, self._account_id):
            mailbox = mailbox_record.mailbox
            index_prefix = keys.received_mailbox(prefix, mailbox)
            start, end = index_prefix, keys.prefix_end(index_prefix)
            if from_ms is not None:
                later = bool(last) == self._descending
                bound = keys.received_index(prefix, mailbox, from_ms + 1 if later else from_ms)
                start, end = (start, bound) if self._descending else (bound, end)
            rows = _scan_index(view, mailbox, start, end, by_uid=False, descending=self._descending)
            each.append(rows)
        return merge(*each, key=_TIME, reverse=self._descending)

    def _scan_by_number(self, view: View, prefix: bytes, last: bytes) -> Iterator[bytes]:
        """Yield the encoded numbers of all the account's messages that follow the number `last`."""
        index_prefix = keys.message_record(prefix)[:-8]
        start, end = index_prefix, keys.prefix_end(index_prefix)
        if last:
            start, end = (
                (start, index_prefix + last)
                if self._descending
                else (index_prefix + last + b"\0", end)
            )
        while chunk := [
            sort_key
            for sort_key, _ in islice(view.scan(start, end, reverse=self._descending), CHUNK_ROWS)
        ]:
            yield from (sort_key[-8:] for sort_key in chunk)
            start, end = (start, chunk[-1]) if self._descending else (chunk[-1] + b"\0", end)


def _decode_cursor(cursor: bytes) -> tuple[int, int, int] | None:
    if cursor and len(cursor) != _MAILBOX_CURSOR.size:
        raise ValueError("the cursor does not belong to this search")
    return _MAILBOX_CURSOR.unpack(cursor) if cursor else None


def list_nonempty_mailboxes(view: View, account_id: str) -> Iterator[record_pb2.MailboxRecord]:
    """Yield the mailboxes of an account that contain at least one message."""
    after = 0
    while True:
        page, after = queries.list_mailboxes(view, account_id, after, queries.ROWS_MAX)
        yield from (each for each in page if each.total_messages)
        if not after:
            return


def _scan_index(
    view: View, mailbox: int, start: bytes, end: bytes, *, by_uid: bool, descending: bool
) -> Iterator[_Row]:
    """Yield the decoded index rows of one mailbox whose keys satisfy start <= key < end."""
    while True:
        last = b""
        rows = view.scan(start, end, reverse=descending)
        for _ in range(CHUNK_ROWS):
            key, message = next(rows, (b"", b""))
            if not key:
                return
            last = key
            if by_uid:
                yield 0, mailbox, keys.parse_uid(key), message
            else:
                time_ms, uid = keys.parse_received(key)
                yield time_ms, mailbox, uid, message
        start, end = (start, last) if descending else (last + b"\x00", end)
