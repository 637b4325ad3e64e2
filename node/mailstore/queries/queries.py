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
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.mailstore.accounts.account_change import (
    account_key_prefix,
    account_not_found_error,
    to_account_state,
)
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, mailbox_not_found_error
from mailraft.node.mailstore.queries import deleted_mailboxes
from mailraft.node.mailstore.splits import ownership
from mailraft.v1 import error_pb2

ROWS_MAX = 1_000  # The maximum number of records in one page.
SKIPPED_TOMBSTONES_MAX = 100  # A page of accounts ends after this many deleted ones.
KEYWORDS_REPORTED_MAX = 1_000  # The maximum number of keywords that are reported for one mailbox.
# The maximum number of rows that one UID listing scans, to limit the time spent on the event loop.
UIDS_MAX = 4_000

# The account's record, if the caller has already read it from the same view.
KnownAccount = record_pb2.AccountRecord | None


class ListingOrder(enum.IntEnum):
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
    order: ListingOrder
    last_uid: int
    last_received_ms: int = 0  # Used only when sorting by received time.


@dataclass(frozen=True, slots=True)
class MessagePage:
    stored: tuple[bytes, ...]  # The serialized message records.
    uids: tuple[int, ...]  # The UID of each message in the listed mailbox.
    next_cursor: PageCursor | None

    @property
    def messages(self) -> tuple[record_pb2.MessageRecord, ...]:
        return tuple(map(record_pb2.MessageRecord.FromString, self.stored))


# Not frozen, because a frozen dataclass is slower to create and every read creates one.
@dataclass(slots=True)
class BodyRow:
    """The position of a stored body in the log, with its expected size and hash.

    For a blob that consists of several bodies, `parts` lists them in order, without hashes.
    `creation_index` is that of the account in which the blob was looked up, and is part of its ID.
    """

    index: int
    ordinal: int
    size_bytes: int
    stored_bytes: int
    sha256: bytes
    parts: tuple[BodyRow, ...] = ()
    creation_index: int = 0


# ---- Accounts ------------------------------------------------------------------------------------


def get_account(view: View, account_id: str) -> record_pb2.AccountRecord:
    stored = view.get(keys.account_record(account_key_prefix(account_id)))
    if stored is None:
        raise account_not_found_error()
    return record_pb2.AccountRecord.FromString(stored)


def deletion_time_ms(view: View, account_id: str) -> int:
    """Return when an account with this id was last deleted, or 0 if that has never happened."""
    tombstone = tombstones.read(view, account_key_prefix(account_id))
    return 0 if tombstone is None else tombstone.deleted_ms


def get_predecessor_deletion_ms(view: View, account_id: str) -> int:
    """Return `deletion_time_ms` for an existing account, whose predecessor is never archived."""
    stored = view.get(keys.tombstone(account_key_prefix(account_id)))
    return 0 if stored is None else record_pb2.AccountTombstone.FromString(stored).deleted_ms


def get_account_state(view: View, account_id: str) -> command_pb2.AccountState:
    return to_account_state(get_account(view, account_id))


def scan_account_names(
    view: View, after: str, slots: range = ownership.ALL_SLOTS
) -> Iterator[tuple[str, bytes]]:
    """Yield the id and key prefix of each account or unarchived tombstone that follows `after`.

    An empty `after` starts at the first account. Each account costs one seek, however many messages
    it has. The order is stable but not alphabetical.
    """
    start = keys.prefix_end(account_key_prefix(after)) if after else b""
    start, end = max(start, keys.U16.pack(slots.start)), keys.U16.pack(slots.stop)
    while start < end and (key := next(view.scan(start, end), (b"", b""))[0]):
        name = keys.parse_account(key)
        prefix = key[: keys.ACCOUNT_HEADER_BYTES + len(name)]
        start = keys.prefix_end(prefix)
        yield name.decode(), prefix


def list_accounts(
    view: View, after: str, count: int, slots: range | None = None
) -> tuple[list[tuple[str, record_pb2.AccountRecord]], str]:
    """Return a page of the shard's accounts that follow `after`, and the next `after`.

    The second result is empty after the last page. A page that meets many tombstones is short or
    empty. `slots` defaults to those that the shard owns.
    """
    records: list[tuple[str, record_pb2.AccountRecord]] = []
    skipped = 0
    for name, prefix in scan_account_names(view, after, slots or ownership.read_slots(view)):
        if len(records) >= _clamp_page_size(count):
            return records, records[-1][0]
        stored = view.get(keys.account_record(prefix))
        if stored is not None:
            records.append((name, record_pb2.AccountRecord.FromString(stored)))
            continue
        skipped += 1
        if skipped == SKIPPED_TOMBSTONES_MAX:
            return records, name
    return records, ""


# ---- Mailboxes -----------------------------------------------------------------------------------


def get_mailbox(view: View, account_id: str, number: int) -> record_pb2.MailboxRecord:
    return _read_mailbox(view, _require_account(view, account_id), number)


def get_mailbox_by_role(view: View, account_id: str, role: int) -> record_pb2.MailboxRecord:
    prefix = _require_account(view, account_id)
    number = view.get(keys.mailbox_role(prefix, role))
    if number is None:
        raise mailbox_not_found_error("no mailbox has this role")
    return _read_mailbox(view, prefix, int.from_bytes(number))


def get_mailbox_by_path(
    view: View, account_id: str, names: Iterable[str]
) -> record_pb2.MailboxRecord:
    prefix, number = _require_account(view, account_id), 0
    for name in names:
        stored = view.get(keys.mailbox_name(prefix, number, name.encode()))
        if stored is None:
            raise mailbox_not_found_error("no mailbox has this path")
        number = int.from_bytes(stored)
    return _read_mailbox(view, prefix, number)


def list_mailboxes(
    view: View, account_id: str, after: int, count: int
) -> tuple[list[record_pb2.MailboxRecord], int]:
    """Return a page of an account's mailboxes numbered above `after`, and the next `after`.

    Pass 0 for the first page. The second result is 0 after the last page.
    """
    prefix = _require_account(view, account_id)
    rows = view.scan(
        keys.mailbox_record(prefix, after + 1), keys.mailbox_record(prefix, rules.UINT32_MAX)
    )
    records: list[record_pb2.MailboxRecord] = []
    for _, value in rows:
        if len(records) >= _clamp_page_size(count):
            return records, records[-1].mailbox
        records.append(record_pb2.MailboxRecord.FromString(value))
    return records, 0


def list_descendants(
    view: View, account_id: str, superior: int, after: int, count: int
) -> tuple[list[record_pb2.MailboxRecord], int]:
    """Return a page of the mailboxes below one mailbox, as `list_mailboxes` does for all."""
    prefix = _require_account(view, account_id)
    numbers: list[int] = []
    pending = [superior]
    while pending:
        start = keys.mailbox_name(prefix, pending.pop())
        children = [int.from_bytes(value) for _, value in view.scan(start, keys.prefix_end(start))]
        numbers += (each for each in children if each > after)
        pending += children
    page = sorted(numbers)[: _clamp_page_size(count)]
    records = [_read_mailbox(view, prefix, each) for each in page]
    return records, page[-1] if len(page) < len(numbers) else 0


# ---- Messages ------------------------------------------------------------------------------------


def get_message(
    view: View, account_id: str, number: int, account_record: KnownAccount = None
) -> record_pb2.MessageRecord:
    prefix, cleared = get_read_scope(view, account_id, account_record)
    stored = view.get(keys.message_record(prefix, number))
    record = None if stored is None else deleted_mailboxes.decode_visible_message(stored, cleared)
    if record is None:
        raise MailstoreError(error_pb2.ERROR_REASON_MESSAGE_NOT_FOUND, "no such message")
    return record


def get_messages(
    view: View, account_id: str, numbers: Sequence[int]
) -> tuple[list[record_pb2.MessageRecord], list[int]]:
    """Return the requested messages that exist, in order, and the numbers of the missing ones."""
    prefix, cleared = get_read_scope(view, account_id)
    if len(numbers) > ROWS_MAX:
        raise bad_field_error(f"ids: must contain at most {ROWS_MAX} ids")
    records, missing = [], []
    stored = view.get_many([keys.message_record(prefix, number) for number in numbers])
    for number, each in zip(numbers, stored, strict=True):
        record = None if each is None else deleted_mailboxes.decode_visible_message(each, cleared)
        if record is None:
            missing.append(number)
        else:
            records.append(record)
    return records, missing


def is_any_being_cleared(view: View, account_id: str, messages: Sequence[int]) -> bool:
    """Return whether any of the messages is only in deleted mailboxes that await emptying."""
    prefix, cleared = get_read_scope(view, account_id)
    rows = view.get_many([keys.message_record(prefix, each) for each in messages])
    return any(
        stored and deleted_mailboxes.decode_visible_message(stored, cleared) is None
        for stored in rows
    )


def get_messages_by_uid(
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
    prefix, cleared = get_read_scope(view, account_id)
    check_uid_validity(_read_mailbox(view, prefix, number), uid_validity)
    rows = (row for first, last in ranges for row in scan_uids(view, prefix, number, first, last))
    page_rows = list(islice(rows, _clamp_page_size(count)))
    resume_uid = next(rows, (0, b""))[0]
    records = read_indexed_messages(view, prefix, [target for _, target in page_rows], cleared)
    return [(uid, each) for (uid, _), each in zip(page_rows, records, strict=True)], resume_uid


def list_messages(
    view: View,
    account_id: str,
    record: record_pb2.MailboxRecord,
    order: ListingOrder,
    count: int,
    cursor: PageCursor | None = None,
    account_record: KnownAccount = None,
) -> MessagePage:
    """Return the page of a mailbox's messages that follows `cursor` in the given order.

    Raises BAD_PAGE_TOKEN if the cursor belongs to a different listing, and UID_VALIDITY_MISMATCH if
    the UIDVALIDITY of the mailbox has changed since the cursor was issued.
    """
    prefix, cleared = get_read_scope(view, account_id, account_record)
    if cursor is not None:
        if (cursor.mailbox, cursor.order) != (record.mailbox, order):
            raise MailstoreError(
                error_pb2.ERROR_REASON_BAD_PAGE_TOKEN,
                "the page token belongs to a different listing",
            )
        check_uid_validity(record, cursor.uid_validity)
    rows = _scan_after_cursor(view, prefix, record.mailbox, order, cursor)
    page_rows = list(islice(rows, _clamp_page_size(count)))
    more = next(rows, None) is not None
    records = _read_indexed_records(view, prefix, [target for _, target in page_rows], cleared)
    return MessagePage(
        tuple(records),
        keys.parse_uids(page_rows),
        _make_cursor(record, order, page_rows[-1][0]) if more else None,
    )


def list_page_keys(
    view: View,
    account_id: str,
    number: int,
    order: ListingOrder,
    count: int,
    cursor: PageCursor | None,
) -> list[bytes]:
    """Return the keys of the message records that `list_messages` reads for a page."""
    prefix = account_key_prefix(account_id)
    rows = islice(_scan_after_cursor(view, prefix, number, order, cursor), _clamp_page_size(count))
    return keys.message_records(prefix, [target for _, target in rows])


def list_uid_ranges(
    view: View, account_id: str, number: int, after: int = 0, rows: int = UIDS_MAX
) -> tuple[list[tuple[int, int]], int]:
    """Return a mailbox's UIDs above `after` as inclusive ranges, and the next `after`.

    The second result is 0 when all UIDs have been listed. At most `rows` rows are scanned, so the
    caller can yield to the event loop between calls.
    """
    prefix = _require_account(view, account_id)
    _read_mailbox(view, prefix, number)
    ranges: list[tuple[int, int]] = []
    last = after
    for scanned, (uid, _) in enumerate(
        scan_uids(view, prefix, number, after + 1, rules.UINT32_MAX)
    ):
        if scanned >= rows:
            return ranges, last
        if ranges and ranges[-1][1] == uid - 1:
            ranges[-1] = (ranges[-1][0], uid)
        else:
            ranges.append((uid, uid))
        last = uid
    return ranges, 0


def check_uid_validity(record: record_pb2.MailboxRecord, uid_validity: int) -> None:
    if record.uid_validity != uid_validity:
        raise MailstoreError(
            error_pb2.ERROR_REASON_UID_VALIDITY_MISMATCH,
            "the UIDVALIDITY of the mailbox has changed",
            {"mailbox": record.mailbox, "uid_validity": record.uid_validity},
        )


def list_keywords(view: View, account_id: str, number: int) -> list[str]:
    """Return up to 1,000 sorted keywords that are in use in a mailbox (RFC 9051 section 7.3.5)."""
    start = keys.keyword(account_key_prefix(account_id), number)
    rows = view.scan(start, keys.prefix_end(start))
    return [key[len(start) :].decode() for key, _ in islice(rows, KEYWORDS_REPORTED_MAX)]


# ---- Bodies --------------------------------------------------------------------------------------


def get_body(
    view: View, account_id: str, index: int, ordinal: int, account_record: KnownAccount = None
) -> BodyRow:
    """Return the position, size and hash of a body that the account has access to.

    Raises BLOB_NOT_FOUND both for a missing body and for the body of another account.
    """
    account = account_record or get_account(view, account_id)
    prefix = account_key_prefix(account_id)
    stored = view.get(keys.blob(index, ordinal))
    if stored is None or view.get(keys.blob_access(prefix, index, ordinal)) is None:
        raise blob_not_found_error()
    blob = record_pb2.BlobRecord.FromString(stored)
    return _to_body_row(index, ordinal, blob, account.creation_index)


def blob_not_found_error() -> MailstoreError:
    return MailstoreError(error_pb2.ERROR_REASON_BLOB_NOT_FOUND, "no such blob in this account")


def get_message_body(
    view: View, account_id: str, number: int, account_record: KnownAccount = None
) -> BodyRow:
    account = account_record or get_account(view, account_id)
    record = get_message(view, account_id, number, account)
    return locate_body(view, record, account.creation_index)


def locate_body(view: View, record: record_pb2.MessageRecord, creation_index: int = 0) -> BodyRow:
    """Return the body of a message whose record is in the view, even if it is expunged."""
    position = record.body
    index, ordinal = position.index, position.ordinal
    if record.size_bytes > rules.UPLOAD_PART_MIN_BYTES:  # A smaller body cannot have several parts.
        stored = view.get(keys.blob(index, ordinal))
        assert stored is not None, f"body {index}/{ordinal} has no blob record"
        blob = record_pb2.BlobRecord.FromString(stored)
        return _to_body_row(index, ordinal, blob, creation_index)
    return BodyRow(
        index, ordinal, record.size_bytes, record.stored_bytes, record.sha256, (), creation_index
    )


def get_upload_parts(view: View, account_id: str, request_id: bytes) -> tuple[BodyRow, ...]:
    """Return the parts of an upload received so far, in order, or none for an unknown upload."""
    stored = view.get(keys.upload(account_key_prefix(account_id), request_id))
    if stored is None:
        return ()
    return _to_part_rows(record_pb2.UploadRecord.FromString(stored).parts)


# ---- Helpers -------------------------------------------------------------------------------------


def get_read_scope(
    view: View, account_id: str, account_record: KnownAccount = None
) -> tuple[bytes, deleted_mailboxes.ClearingMailboxes]:
    """Return an account's key prefix and its deleted mailboxes that are still being emptied.

    Every read of messages needs both.
    """
    prefix = account_key_prefix(account_id)
    return prefix, deleted_mailboxes.find_clearing_mailboxes(
        view, prefix, account_record or get_account(view, account_id)
    )


def _to_body_row(
    index: int, ordinal: int, blob: record_pb2.BlobRecord, creation_index: int
) -> BodyRow:
    parts = _to_part_rows(blob.parts)
    return BodyRow(
        index, ordinal, blob.size_bytes, blob.stored_bytes, blob.sha256, parts, creation_index
    )


def _to_part_rows(stored: Iterable[record_pb2.BlobPart]) -> tuple[BodyRow, ...]:
    return tuple(
        BodyRow(each.index, each.ordinal, each.size_bytes, each.stored_bytes, b"")
        for each in stored
    )


def _require_account(view: View, account_id: str) -> bytes:
    prefix = account_key_prefix(account_id)
    if view.get(keys.account_record(prefix)) is None:
        raise account_not_found_error()
    return prefix


def _read_mailbox(view: View, prefix: bytes, number: int) -> record_pb2.MailboxRecord:
    stored = view.get(keys.mailbox_record(prefix, number))
    if stored is None:
        raise mailbox_not_found_error("no such mailbox")
    return record_pb2.MailboxRecord.FromString(stored)


def read_indexed_messages(
    view: View,
    prefix: bytes,
    targets: Sequence[bytes],
    cleared: deleted_mailboxes.ClearingMailboxes,
) -> list[record_pb2.MessageRecord]:
    """Return the messages that the values of index rows refer to, using one batched read."""
    records = _read_indexed_records(view, prefix, targets, cleared)
    return list(map(record_pb2.MessageRecord.FromString, records))


def _read_indexed_records(
    view: View,
    prefix: bytes,
    targets: Sequence[bytes],
    cleared: deleted_mailboxes.ClearingMailboxes,
) -> list[bytes]:
    records = view.get_many(keys.message_records(prefix, targets))
    if cleared:
        records = [
            each and deleted_mailboxes.filter_stored_message(each, cleared) for each in records
        ]
    assert all(records), "an index row refers to a missing message"
    return cast("list[bytes]", records)


def scan_uids(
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
    end = keys.prefix_end(keys.uid(prefix, number, min(last, rules.UINT32_MAX)))
    for key, value in view.scan(start, end):
        yield keys.parse_uid(key), value


def _scan_after_cursor(
    view: View, prefix: bytes, number: int, order: ListingOrder, cursor: PageCursor | None
) -> Iterator[tuple[bytes, bytes]]:
    """Return an iterator over a mailbox's index rows that follow `cursor` in the given order."""
    by_uid = order in (ListingOrder.UID_ASCENDING, ListingOrder.UID_DESCENDING)
    index_prefix = (keys.uid_mailbox if by_uid else keys.received_mailbox)(prefix, number)
    start, end = index_prefix, keys.prefix_end(index_prefix)
    descending = order in (ListingOrder.UID_DESCENDING, ListingOrder.RECEIVED_DESCENDING)
    if cursor is not None:
        uid, received_ms = cursor.last_uid, cursor.last_received_ms
        last = (
            keys.uid(prefix, number, uid)
            if by_uid
            else keys.received_index(prefix, number, received_ms, uid)
        )
        start, end = (start, last) if descending else (last + b"\x00", end)
    return view.scan(start, end, reverse=descending)


def _make_cursor(record: record_pb2.MailboxRecord, order: ListingOrder, key: bytes) -> PageCursor:
    if order in (ListingOrder.UID_ASCENDING, ListingOrder.UID_DESCENDING):
        return PageCursor(record.mailbox, record.uid_validity, order, keys.parse_uid(key))
    received_ms, uid = keys.parse_received(key)
    return PageCursor(record.mailbox, record.uid_validity, order, uid, received_ms)


def _clamp_page_size(count: int) -> int:
    return max(1, min(count, ROWS_MAX))
