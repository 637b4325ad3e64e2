"""Queries of accounts, mailboxes, messages and bodies, as pure functions of a View.

Errors are raised as MailstoreError with a public error reason. Long results are returned in pages
of a bounded number of rows, and a page costs the same anywhere in a mailbox. A cursor identifies
the last row of a page instead of an offset, so it stays valid while messages are added and removed.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import cast

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_not_found, prefix_of, state_of
from mailraft.node.mailstore.errors import Refused, bad_field, mailbox_not_found
from mailraft.node.mailstore.queries import deleted_mailboxes
from mailraft.v1 import error_pb2

ROWS_MAX = 1_000  # The maximum number of records in one page.
KEYWORDS_TOLD_MAX = 1_000  # The maximum number of keywords that are reported for one mailbox.
# The maximum number of rows that one UID listing scans, to limit the time spent on the event loop.
UIDS_MAX = 4_000

# The account's record, if the caller has already read it from the same view.
Known = record_pb2.AccountRecord | None


class Order(enum.IntEnum):
    """The sort order of a mailbox listing. Page tokens contain these values, so never reuse one."""

    UID_ASCENDING = 1
    UID_DESCENDING = 2
    RECEIVED_ASCENDING = 3
    RECEIVED_DESCENDING = 4


@dataclass(frozen=True, slots=True)
class PageCursor:
    """The position at which a page of a mailbox listing ended; the content of a page token."""

    mailbox: int
    uid_validity: int
    order: Order
    last_uid: int
    last_received_ms: int = 0  # Used only when sorting by received time.


@dataclass(frozen=True, slots=True)
class MessagePage:
    stored: tuple[bytes, ...]  # The serialized message records.
    uids: tuple[int, ...]  # The UID of each message in the listed mailbox.
    following: PageCursor | None

    @property
    def messages(self) -> tuple[record_pb2.MessageRecord, ...]:
        return tuple(map(record_pb2.MessageRecord.FromString, self.stored))


# Not frozen, because a frozen dataclass is slower to create and every read creates one.
@dataclass(slots=True)
class BodyRow:
    """The position of a stored body in the log, with its expected size and hash.

    For a blob that consists of several bodies, `parts` lists them in order, without hashes.
    """

    index: int
    ordinal: int
    size_bytes: int
    stored_bytes: int
    sha256: bytes
    parts: tuple[BodyRow, ...] = ()


# ---- Accounts ------------------------------------------------------------------------------------


def account(view: View, account_id: str) -> record_pb2.AccountRecord:
    stored = view.get(keys.account_record(prefix_of(account_id)))
    if stored is None:
        raise account_not_found()
    return record_pb2.AccountRecord.FromString(stored)


def deletion_time_ms(view: View, account_id: str) -> int:
    """Return when an account with this id was last deleted, or 0 if that has never happened."""
    stored = view.get(keys.tombstone(prefix_of(account_id)))
    return 0 if stored is None else record_pb2.AccountTombstone.FromString(stored).deleted_ms


def account_state(view: View, account_id: str) -> command_pb2.AccountState:
    return state_of(account(view, account_id))


def names(view: View, after: str) -> Iterator[tuple[str, bytes]]:
    """Yield the id and key prefix of each existing or deleted account that follows `after`.

    An empty `after` starts at the first account. Each account costs one seek, however many messages
    it has. The order is stable but not alphabetical.
    """
    start = keys.after(prefix_of(after)) if after else b""
    while key := next(view.scan(start, keys.SHARD_ROWS), (b"", b""))[0]:
        name = keys.account_of(key)
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + len(name)]
        start = keys.after(prefix)
        yield name.decode(), prefix


def accounts(
    view: View, after: str, count: int
) -> tuple[list[tuple[str, record_pb2.AccountRecord]], str]:
    """Return a page of the shard's accounts that follow `after`, and the next `after`.

    The second result is empty after the last page.
    """
    found: list[tuple[str, record_pb2.AccountRecord]] = []
    for name, prefix in names(view, after):
        if len(found) >= _bounded(count):
            return found, found[-1][0]
        stored = view.get(keys.account_record(prefix))
        if stored is not None:
            found.append((name, record_pb2.AccountRecord.FromString(stored)))
    return found, ""


# ---- Mailboxes -----------------------------------------------------------------------------------


def mailbox(view: View, account_id: str, number: int) -> record_pb2.MailboxRecord:
    return _mailbox(view, _existing(view, account_id), number)


def mailbox_by_role(view: View, account_id: str, role: int) -> record_pb2.MailboxRecord:
    prefix = _existing(view, account_id)
    number = view.get(keys.mailbox_role(prefix, role))
    if number is None:
        raise mailbox_not_found("no mailbox has this role")
    return _mailbox(view, prefix, int.from_bytes(number))


def mailbox_by_path(view: View, account_id: str, names: Iterable[str]) -> record_pb2.MailboxRecord:
    prefix, number = _existing(view, account_id), 0
    for name in names:
        found = view.get(keys.mailbox_name(prefix, number, name.encode()))
        if found is None:
            raise mailbox_not_found("no mailbox has this path")
        number = int.from_bytes(found)
    return _mailbox(view, prefix, number)


def mailboxes(
    view: View, account_id: str, after: int, count: int
) -> tuple[list[record_pb2.MailboxRecord], int]:
    """Return a page of an account's mailboxes numbered above `after`, and the next `after`.

    Pass 0 for the first page. The second result is 0 after the last page.
    """
    prefix = _existing(view, account_id)
    rows = view.scan(
        keys.mailbox_record(prefix, after + 1), keys.mailbox_record(prefix, rules.UINT32_MAX)
    )
    found: list[record_pb2.MailboxRecord] = []
    for _, value in rows:
        if len(found) >= _bounded(count):
            return found, found[-1].mailbox
        found.append(record_pb2.MailboxRecord.FromString(value))
    return found, 0


# ---- Messages ------------------------------------------------------------------------------------


def message(
    view: View, account_id: str, number: int, known: Known = None
) -> record_pb2.MessageRecord:
    prefix, cleared = readable(view, account_id, known)
    stored = view.get(keys.message_record(prefix, number))
    record = None if stored is None else deleted_mailboxes.message(stored, cleared)
    if record is None:
        raise Refused(error_pb2.ERROR_REASON_MESSAGE_NOT_FOUND, "no such message")
    return record


def messages(
    view: View, account_id: str, numbers: Sequence[int]
) -> tuple[list[record_pb2.MessageRecord], list[int]]:
    """Return the requested messages that exist, in order, and the numbers of the missing ones."""
    prefix, cleared = readable(view, account_id)
    if len(numbers) > ROWS_MAX:
        raise bad_field(f"ids: must contain at most {ROWS_MAX} ids")
    found, missing = [], []
    stored = view.get_many([keys.message_record(prefix, number) for number in numbers])
    for number, each in zip(numbers, stored, strict=True):
        record = None if each is None else deleted_mailboxes.message(each, cleared)
        if record is None:
            missing.append(number)
        else:
            found.append(record)
    return found, missing


def any_being_cleared(view: View, account_id: str, messages: Sequence[int]) -> bool:
    """Return whether any of the messages is only in deleted mailboxes that await emptying."""
    prefix, cleared = readable(view, account_id)
    found = view.get_many([keys.message_record(prefix, each) for each in messages])
    return any(stored and deleted_mailboxes.message(stored, cleared) is None for stored in found)


def messages_by_uid(
    view: View,
    account_id: str,
    number: int,
    uid_validity: int,
    ranges: Iterable[tuple[int, int]],
    count: int,
) -> tuple[list[tuple[int, record_pb2.MessageRecord]], int]:
    """Return up to `count` (UID, message) pairs for ascending, inclusive UID ranges.

    The second result is the UID at which to continue, or 0 if the ranges are exhausted. Missing
    UIDs are ignored (RFC 9051 section 6.4.9). Raises UID_VALIDITY_MISMATCH if the UIDVALIDITY of
    the mailbox has changed.
    """
    prefix, cleared = readable(view, account_id)
    check_uid_validity(_mailbox(view, prefix, number), uid_validity)
    rows = (row for first, last in ranges for row in uid_rows(view, prefix, number, first, last))
    taken = list(islice(rows, _bounded(count)))
    following = next(rows, (0, b""))[0]
    found = pointed_at(view, prefix, [target for _, target in taken], cleared)
    return [(uid, each) for (uid, _), each in zip(taken, found, strict=True)], following


def page(
    view: View,
    account_id: str,
    record: record_pb2.MailboxRecord,
    order: Order,
    count: int,
    cursor: PageCursor | None = None,
) -> MessagePage:
    """Return the page of a mailbox's messages that follows `cursor` in the given order.

    Raises BAD_PAGE_TOKEN if the cursor belongs to a different listing, and UID_VALIDITY_MISMATCH if
    the UIDVALIDITY of the mailbox has changed since the cursor was issued.
    """
    prefix, cleared = readable(view, account_id)
    if cursor is not None:
        if (cursor.mailbox, cursor.order) != (record.mailbox, order):
            raise Refused(
                error_pb2.ERROR_REASON_BAD_PAGE_TOKEN,
                "the page token belongs to a different listing",
            )
        check_uid_validity(record, cursor.uid_validity)
    rows = _rows_behind(view, prefix, record.mailbox, order, cursor)
    taken = list(islice(rows, _bounded(count)))
    more = next(rows, None) is not None
    found = _stored_at(view, prefix, [target for _, target in taken], cleared)
    return MessagePage(
        tuple(found),
        tuple(keys.uids_of(taken)),
        _cursor_at(record, order, taken[-1][0]) if more else None,
    )


def uid_ranges(
    view: View, account_id: str, number: int, after: int = 0, rows: int = UIDS_MAX
) -> tuple[list[tuple[int, int]], int]:
    """Return a mailbox's UIDs above `after` as inclusive ranges, and the next `after`.

    The second result is 0 when all UIDs have been listed. At most `rows` rows are scanned, so the
    caller can yield to the event loop between calls.
    """
    prefix = _existing(view, account_id)
    _mailbox(view, prefix, number)
    found: list[tuple[int, int]] = []
    last = after
    for walked, (uid, _) in enumerate(uid_rows(view, prefix, number, after + 1, rules.UINT32_MAX)):
        if walked >= rows:
            return found, last
        if found and found[-1][1] == uid - 1:
            found[-1] = (found[-1][0], uid)
        else:
            found.append((uid, uid))
        last = uid
    return found, 0


def check_uid_validity(record: record_pb2.MailboxRecord, uid_validity: int) -> None:
    if record.uid_validity != uid_validity:
        raise Refused(
            error_pb2.ERROR_REASON_UID_VALIDITY_MISMATCH,
            "the UIDVALIDITY of the mailbox has changed",
            {"mailbox": record.mailbox, "uid_validity": record.uid_validity},
        )


def keywords_in_use(view: View, account_id: str, number: int) -> list[str]:
    """Return up to 1,000 sorted keywords that are in use in a mailbox (RFC 9051 section 7.3.5)."""
    start = keys.keyword(prefix_of(account_id), number)
    rows = view.scan(start, keys.after(start))
    return [key[len(start) :].decode() for key, _ in islice(rows, KEYWORDS_TOLD_MAX)]


# ---- Bodies --------------------------------------------------------------------------------------


def body(view: View, account_id: str, index: int, ordinal: int) -> BodyRow:
    """Return the position, size and hash of a body that the account has access to.

    Raises BLOB_NOT_FOUND both for a missing body and for the body of another account.
    """
    prefix = _existing(view, account_id)
    stored = view.get(keys.blob(index, ordinal))
    if stored is None or view.get(keys.blob_access(prefix, index, ordinal)) is None:
        raise Refused(error_pb2.ERROR_REASON_BLOB_NOT_FOUND, "no such blob in this account")
    blob = record_pb2.BlobRecord.FromString(stored)
    return _body_row(index, ordinal, blob)


def body_of_message(view: View, account_id: str, number: int, known: Known = None) -> BodyRow:
    record = message(view, account_id, number, known)
    position = record.body
    index, ordinal = position.index, position.ordinal
    if record.size_bytes > rules.UPLOAD_PART_MIN_BYTES:  # A smaller body cannot have several parts.
        stored = view.get(keys.blob(index, ordinal))
        assert stored is not None, f"body {index}/{ordinal} has no blob record"
        return _body_row(index, ordinal, record_pb2.BlobRecord.FromString(stored))
    return BodyRow(index, ordinal, record.size_bytes, record.stored_bytes, record.sha256)


def upload(view: View, account_id: str, request_id: bytes) -> tuple[BodyRow, ...]:
    """Return the parts of an upload received so far, in order, or none for an unknown upload."""
    stored = view.get(keys.upload(prefix_of(account_id), request_id))
    if stored is None:
        return ()
    return _parts(record_pb2.UploadRecord.FromString(stored).parts)


# ---- Helpers -------------------------------------------------------------------------------------


def readable(
    view: View, account_id: str, known: Known = None
) -> tuple[bytes, deleted_mailboxes.Cleared]:
    """Return an account's key prefix and its deleted mailboxes that are still being emptied.

    Every read of messages needs both.
    """
    prefix = prefix_of(account_id)
    return prefix, deleted_mailboxes.being_cleared(view, prefix, known or account(view, account_id))


def _body_row(index: int, ordinal: int, blob: record_pb2.BlobRecord) -> BodyRow:
    parts = _parts(blob.parts)
    return BodyRow(index, ordinal, blob.size_bytes, blob.stored_bytes, blob.sha256, parts)


def _parts(stored: Iterable[record_pb2.BlobPart]) -> tuple[BodyRow, ...]:
    return tuple(
        BodyRow(each.index, each.ordinal, each.size_bytes, each.stored_bytes, b"")
        for each in stored
    )


def _existing(view: View, account_id: str) -> bytes:
    prefix = prefix_of(account_id)
    if view.get(keys.account_record(prefix)) is None:
        raise account_not_found()
    return prefix


def _mailbox(view: View, prefix: bytes, number: int) -> record_pb2.MailboxRecord:
    stored = view.get(keys.mailbox_record(prefix, number))
    if stored is None:
        raise mailbox_not_found("no such mailbox")
    return record_pb2.MailboxRecord.FromString(stored)


def pointed_at(
    view: View, prefix: bytes, targets: Sequence[bytes], cleared: deleted_mailboxes.Cleared
) -> list[record_pb2.MessageRecord]:
    """Return the messages that the values of index rows refer to, using one batched read."""
    found = _stored_at(view, prefix, targets, cleared)
    return list(map(record_pb2.MessageRecord.FromString, found))


def _stored_at(
    view: View, prefix: bytes, targets: Sequence[bytes], cleared: deleted_mailboxes.Cleared
) -> list[bytes]:
    found = view.get_many(keys.messages_named(prefix, targets))
    if cleared:
        found = [each and deleted_mailboxes.stored_message(each, cleared) for each in found]
    assert all(found), "an index row refers to a missing message"
    return cast("list[bytes]", found)


def uid_rows(
    view: View, prefix: bytes, number: int, first: int, last: int
) -> Iterator[tuple[int, bytes]]:
    """Yield each UID of a mailbox from `first` to `last` with its encoded message number."""
    if first > last or first > rules.UINT32_MAX:
        return
    start = keys.uid(prefix, number, first)
    if first == last:  # Most requests name a single UID, which needs no scan.
        stored = view.get(start)
        if stored is not None:
            yield first, stored
        return
    end = keys.after(keys.uid(prefix, number, min(last, rules.UINT32_MAX)))
    for key, value in view.scan(start, end):
        yield keys.uid_of(key), value


def _rows_behind(
    view: View, prefix: bytes, number: int, order: Order, cursor: PageCursor | None
) -> Iterator[tuple[bytes, bytes]]:
    """Return an iterator over a mailbox's index rows that follow `cursor` in the given order."""
    by_uid = order in (Order.UID_ASCENDING, Order.UID_DESCENDING)
    whole = (keys.uid_mailbox if by_uid else keys.received_mailbox)(prefix, number)
    start, end = whole, keys.after(whole)
    descending = order in (Order.UID_DESCENDING, Order.RECEIVED_DESCENDING)
    if cursor is not None:
        uid, received_ms = cursor.last_uid, cursor.last_received_ms
        last = (
            keys.uid(prefix, number, uid)
            if by_uid
            else keys.received(prefix, number, received_ms, uid)
        )
        start, end = (start, last) if descending else (last + b"\x00", end)
    return view.scan(start, end, reverse=descending)


def _cursor_at(record: record_pb2.MailboxRecord, order: Order, key: bytes) -> PageCursor:
    if order in (Order.UID_ASCENDING, Order.UID_DESCENDING):
        return PageCursor(record.mailbox, record.uid_validity, order, keys.uid_of(key))
    received_ms, uid = keys.received_of(key)
    return PageCursor(record.mailbox, record.uid_validity, order, uid, received_ms)


def _bounded(count: int) -> int:
    return max(1, min(count, ROWS_MAX))
