"""Reads of one account, or of a shard's accounts: pure functions of a View.

Each raises Refused with the public reason. What can be long comes in pages of a bounded number of
rows, at the same cost anywhere in the mailbox; a cursor stays valid while mail arrives and goes,
since it names the last row of the page and not a count.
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

ROWS_MAX = 1_000  # of one page of records
KEYWORDS_TOLD_MAX = 1_000  # of one mailbox
UIDS_MAX = 4_000  # rows that one call for UIDs walks: about 20 ms of a node's time

# The record of the account, where the caller has read it from the same view already.
Known = record_pb2.AccountRecord | None


class Order(enum.IntEnum):
    """How a mailbox is paged. Stored in page tokens: numbers are never reused."""

    UID_ASCENDING = 1
    UID_DESCENDING = 2
    RECEIVED_ASCENDING = 3
    RECEIVED_DESCENDING = 4


@dataclass(frozen=True, slots=True)
class PageCursor:
    """Where a page of a mailbox ended: what an opaque page token stands for."""

    mailbox: int
    uid_validity: int
    order: Order
    last_uid: int
    last_received_ms: int = 0  # of the received orders only


@dataclass(frozen=True, slots=True)
class MessagePage:
    stored: tuple[bytes, ...]  # the records of the messages
    uids: tuple[int, ...]  # of each message in the mailbox that was asked for
    following: PageCursor | None

    @property
    def messages(self) -> tuple[record_pb2.MessageRecord, ...]:
        return tuple(map(record_pb2.MessageRecord.FromString, self.stored))


@dataclass(slots=True)  # frozen it would take four times as long to make, for every get
class BodyRow:
    """Where a body lies and what it must be.

    parts: of a blob that lies in several bodies, where they lie, in order; their hash is not known.
    """

    index: int
    ordinal: int
    size_bytes: int
    stored_bytes: int
    sha256: bytes
    parts: tuple[BodyRow, ...] = ()


# ---- accounts ----------------------------------------------------------------------------------


def account(view: View, account_id: str) -> record_pb2.AccountRecord:
    stored = view.get(keys.account_record(prefix_of(account_id)))
    if stored is None:
        raise account_not_found()
    return record_pb2.AccountRecord.FromString(stored)


def account_state(view: View, account_id: str) -> command_pb2.AccountState:
    return state_of(account(view, account_id))


def names(view: View, after: str) -> Iterator[tuple[str, bytes]]:
    """Accounts that there are or were, with their prefixes, behind `after` (empty: from the first).
    One seek an account, however much mail lies between. The order means nothing.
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
    """Accounts of the shard behind `after`, and where to go on (empty: the end)."""
    found: list[tuple[str, record_pb2.AccountRecord]] = []
    for name, prefix in names(view, after):
        if len(found) >= _bounded(count):
            return found, found[-1][0]
        stored = view.get(keys.account_record(prefix))
        if stored is not None:
            found.append((name, record_pb2.AccountRecord.FromString(stored)))
    return found, ""


# ---- mailboxes ---------------------------------------------------------------------------------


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
    """Mailboxes by number behind `after` (0: from the first), and where to go on (0: the end)."""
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


# ---- messages ----------------------------------------------------------------------------------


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
    """The messages that exist, in the order asked, and the numbers that name none."""
    prefix, cleared = readable(view, account_id)
    if len(numbers) > ROWS_MAX:
        raise bad_field(f"ids: at most {ROWS_MAX}")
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
    """Whether a deleted mailbox that is still being cleared has one of these messages."""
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
    """(UID, message) for UIDs in inclusive ascending ranges; UIDs that name nothing are passed over
    (RFC 9051 section 6.4.9). Stops after `count`: the UID to go on from, or 0.

    Raises UID_VALIDITY_MISMATCH when the mailbox has another UIDVALIDITY now.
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
    """The messages of a mailbox behind the cursor, in the order asked.

    Raises BAD_PAGE_TOKEN for a cursor of another listing, UID_VALIDITY_MISMATCH for one of an
    earlier life of the mailbox.
    """
    prefix, cleared = readable(view, account_id)
    if cursor is not None:
        if (cursor.mailbox, cursor.order) != (record.mailbox, order):
            raise Refused(error_pb2.ERROR_REASON_BAD_PAGE_TOKEN, "the token is of another listing")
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
    """UIDs of a mailbox above `after` as inclusive ranges, and the UID to go on from (0: the end).

    Walks at most `rows` rows, so that a caller can let others run between the steps.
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
            "the mailbox has another UIDVALIDITY",
            {"mailbox": record.mailbox, "uid_validity": record.uid_validity},
        )


def keywords_in_use(view: View, account_id: str, number: int) -> list[str]:
    """Keywords that messages of a mailbox have, sorted, at most 1,000 (RFC 9051 section 7.3.5)."""
    start = keys.keyword(prefix_of(account_id), number)
    rows = view.scan(start, keys.after(start))
    return [key[len(start) :].decode() for key, _ in islice(rows, KEYWORDS_TOLD_MAX)]


# ---- bodies ------------------------------------------------------------------------------------


def body(view: View, account_id: str, index: int, ordinal: int) -> BodyRow:
    """A body, if this account may read it; BLOB_NOT_FOUND for another's as for none at all."""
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
    if record.size_bytes > rules.UPLOAD_PART_MIN_BYTES:  # else it has no parts
        stored = view.get(keys.blob(index, ordinal))
        assert stored is not None, f"body {index}/{ordinal} is not counted"
        return _body_row(index, ordinal, record_pb2.BlobRecord.FromString(stored))
    return BodyRow(index, ordinal, record.size_bytes, record.stored_bytes, record.sha256)


def upload(view: View, account_id: str, request_id: bytes) -> tuple[BodyRow, ...]:
    """The parts of an upload that are there, in order; none if there is no such upload."""
    stored = view.get(keys.upload(prefix_of(account_id), request_id))
    if stored is None:
        return ()
    return _parts(record_pb2.UploadRecord.FromString(stored).parts)


# ---- within -------------------------------------------------------------------------------------


def readable(
    view: View, account_id: str, known: Known = None
) -> tuple[bytes, deleted_mailboxes.Cleared]:
    """What reads of messages need: the account's prefix, and mailboxes that are being cleared."""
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
    """The messages that index rows name by their values, in one look-up."""
    found = _stored_at(view, prefix, targets, cleared)
    return list(map(record_pb2.MessageRecord.FromString, found))


def _stored_at(
    view: View, prefix: bytes, targets: Sequence[bytes], cleared: deleted_mailboxes.Cleared
) -> list[bytes]:
    found = view.get_many(keys.messages_named(prefix, targets))
    if cleared:
        found = [each and deleted_mailboxes.stored_message(each, cleared) for each in found]
    assert all(found), "an index row names a message that is not there"
    return cast("list[bytes]", found)


def uid_rows(
    view: View, prefix: bytes, number: int, first: int, last: int
) -> Iterator[tuple[int, bytes]]:
    """UIDs of a mailbox from first to last, each with the number of its message as it is stored."""
    if first > last or first > rules.UINT32_MAX:
        return
    start = keys.uid(prefix, number, first)
    if first == last:  # what most front ends send: no scan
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
    """Index rows of a mailbox from just behind the cursor, in the order asked."""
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
