"""Redates the rows that lie in the future after a rewind of the clock, in bounded steps.

Each event is dated to the rewind, which is no earlier than it really happened, and its deadlines
move with it. Mail is therefore kept for its full period, but nothing waits for the wrong date.
Maintenance tasks that become stale remove themselves. No MODSEQ or etag changes, and neither does
an INTERNALDATE or a UIDVALIDITY, which clients cache.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from google.protobuf.message import Message

from mailraft.internal.v1 import clock_pb2, cold_pb2, meta_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.documents import rows as document_rows
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import expunge
from mailraft.node.mailstore.transaction import Transaction
from mailraft.wire.name_search import FORWARD_TIME_ATTRIBUTE

ROWS_PER_STEP = 256  # Like the values in rules.py, this is part of the meaning of a log entry.
_FREEZE_MAX_MS = 60_000


@dataclass(frozen=True, slots=True)
class _Row:
    """One row that is being examined, with the times of the repair."""

    txn: Transaction
    key: bytes
    now_ms: int
    rewound_to_ms: int

    @property
    def prefix(self) -> bytes:
        """The key prefix of the row's account."""
        return self.key[: keys.ACCOUNT_HEADER_BYTES + self.key[2]]

    def redate(self, record: Message, field: str, period_ms: int = 0) -> int:
        """Move a time back if it is more than `period_ms` ahead, and return by how much."""
        time_ms: int = getattr(record, field)
        if time_ms <= self.now_ms + period_ms:
            return 0
        setattr(record, field, self.rewound_to_ms + period_ms)
        return time_ms - self.rewound_to_ms - period_ms


_RowRepair = Callable[[_Row, bytes], None]


def run_step(txn: Transaction, history: clock_pb2.ClockHistoryRecord, now_ms: int) -> None:
    """Examine the next rows, and record the progress or the end of the repair in `history`."""
    for count, (key, value, repair) in enumerate(_scan(txn, history.repair_cursor)):
        if count == ROWS_PER_STEP:
            history.repair_cursor = key
            return
        if repair is not None:
            repair(_Row(txn, key, now_ms, history.rewound_to_ms), value)
    history.ClearField("repair_cursor")


def _scan(txn: Transaction, start: bytes) -> Iterator[tuple[bytes, bytes, _RowRepair | None]]:
    """Yield the rows that contain times, and the first row of each other family of an account."""
    while start < keys.SHARD_ROWS:
        rows = txn.scan(start, keys.SHARD_ROWS)
        start = keys.SHARD_ROWS
        for key, value in rows:
            family_at = keys.ACCOUNT_HEADER_BYTES + key[2]
            repair = _ACCOUNT_ROWS.get(key[family_at])
            yield key, value, repair
            if repair is None:
                start = keys.prefix_end(key[: family_at + 1])
                break
    # Some other rows of a shard differ between its replicas, so they must not be counted.
    for (first, end), repair in _SHARD_ROWS:
        if start < end:
            for key, value in txn.scan(max(first, start), end):
                yield key, value, repair


def _edit(kind: type[Message], change: Callable[[_Row, Any], object]) -> _RowRepair:
    """Return a repair that applies `change` to a record, and stores it if it has changed."""

    def repair(row: _Row, value: bytes) -> None:
        record = kind.FromString(value)
        change(row, record)
        if record != kind.FromString(value):
            row.txn.put(row.key, record)

    return repair


def _edit_time(kind: type[Message], field: str) -> _RowRepair:
    return _edit(kind, partial(_Row.redate, field=field))


def _repair_account(row: _Row, account: record_pb2.AccountRecord) -> None:
    row.redate(account, "created_ms")
    row.redate(account, "frozen_until_ms", _FREEZE_MAX_MS)
    if row.redate(account, "trim_due_ms", rules.CHANGES_KEPT_MS + rules.TRIM_INTERVAL_MS):
        task_queue.enqueue(row.txn, account.trim_due_ms, task_queue.TRIM_CHANGES, row.prefix)
    for attribute in account.attributes:
        if attribute.key == FORWARD_TIME_ATTRIBUTE:
            _repair_forward_time(row, attribute)


def _repair_forward_time(row: _Row, attribute: record_pb2.Attribute) -> None:
    """Redate the forwarding addresses of an account in the same way as an alias."""
    text = attribute.value
    # This time comes from a client, whose clock may be slightly ahead.
    if text.isascii() and text.isdecimal() and int(text) > row.now_ms + rules.CLOCK_SKEW_MS:
        attribute.value = str(max(1, row.rewound_to_ms - rules.CLOCK_SKEW_MS))


def _repair_mailbox(row: _Row, mailbox: record_pb2.MailboxRecord) -> None:
    row.redate(mailbox, "role_changed_ms")
    if row.redate(mailbox, "retention_due_ms", rules.RETENTION_PERIOD_MS):
        due_ms = mailbox.retention_due_ms
        task_queue.enqueue(row.txn, due_ms, task_queue.APPLY_RETENTION, row.prefix, mailbox.mailbox)


def _repair_message(row: _Row, message: record_pb2.MessageRecord) -> None:
    for membership in message.memberships:
        row.redate(membership, "saved_ms")


def _repair_expunged(row: _Row, expunged: record_pb2.ExpungedRecord) -> None:
    window_ms = expunge.get_window_ms(expunged)
    # The purge postpones the message again by the jumps that remain.
    if row.redate(expunged, "expunged_ms") or expunged.postponed_ms:
        expunged.postponed_ms = 0
        expunge.reschedule(row.txn, row.prefix, expunged, expunged.expunged_ms + window_ms)


def _repair_mailbox_tombstone(row: _Row, tombstone: record_pb2.MailboxTombstone) -> None:
    tombstone.expires_ms -= row.redate(tombstone, "deleted_ms")
    number = tombstone.mailbox.mailbox
    task_queue.enqueue(row.txn, tombstone.expires_ms, task_queue.PURGE_MAILBOX, row.prefix, number)


def _repair_upload(row: _Row, upload: record_pb2.UploadRecord) -> None:
    if row.redate(upload, "expires_ms", rules.UPLOAD_WINDOW_MS):
        task_queue.enqueue(row.txn, upload.expires_ms, task_queue.EXPIRE_UPLOADS, row.prefix)


def _repair_document(row: _Row, document: record_pb2.DocumentRecord) -> None:
    """Move the times of a queue entry, a lock or a session back with the time of its write."""
    old = record_pb2.DocumentRecord()
    old.CopyFrom(document)
    offset_ms = row.redate(document, "modified_ms")
    # A time long before the write comes from a client whose clock was right.
    earliest_ms = max(old.modified_ms - rules.CLOCK_SKEW_MS, offset_ms + 1)
    if document.due_ms >= earliest_ms:
        document.due_ms -= offset_ms
    if document.expire_ms >= earliest_ms:
        document.expire_ms -= offset_ms
    name = row.key.removeprefix(keys.document(row.prefix)).decode()
    document_rows.reschedule(row.txn, row.prefix, name, old, document)


def _repair_alias(row: _Row, alias: record_pb2.AliasRecord) -> None:
    # The order of the redated events is lost. If a target was deleted among them, the alias must
    # count as older, so that it does not deliver to the next owner of that name.
    if row.redate(alias, "created_ms"):
        alias.created_ms = max(1, alias.created_ms - rules.CLOCK_SKEW_MS)


def _repair_recent_deletion(row: _Row, _value: bytes) -> None:
    deleted_ms, prefix = keys.parse_recent_deletion(row.key)
    if deleted_ms <= row.now_ms:
        return
    row.txn.delete(row.key)
    row.txn.put(keys.recent_deletion(row.rewound_to_ms, prefix), b"")
    # The name may have been used again, after the repair had passed the rows of its account.
    for key in (keys.archived_tombstone(prefix), keys.tombstone(prefix)):
        if tombstone := row.txn.edit(key, record_pb2.AccountTombstone):
            row.redate(tombstone, "deleted_ms")


def _repair_free_body(row: _Row, _value: bytes) -> None:
    due_ms, index, ordinal = keys.parse_free_body(row.key)
    blob = row.txn.read(keys.blob(index, ordinal), record_pb2.BlobRecord)
    is_upload = blob is not None and blob.upload_id
    period_ms = rules.UPLOAD_WINDOW_MS if is_upload else rules.BODY_GRACE_MS
    if due_ms <= row.now_ms + period_ms:
        return
    due_ms = row.rewound_to_ms + period_ms
    row.txn.delete(row.key)
    row.txn.put(keys.free_body(due_ms, index, ordinal), b"")
    if blob is not None:
        row.txn.edit_or_create(keys.blob(index, ordinal), record_pb2.BlobRecord).free_ms = due_ms


def _repair_cold_shard(row: _Row, shard: cold_pb2.ColdShardRecord) -> None:
    row.redate(shard.progress, "retry_ms")
    for mark in shard.progress.marks:
        row.redate(mark, "time_ms")


def _repair_pack(row: _Row, pack: cold_pb2.PackRecord) -> None:
    for field in ("registered_ms", "garbage_ms", "dead_ms"):
        row.redate(pack, field)


def _repair_job(row: _Row, record: meta_pb2.MetaJobRecord) -> None:
    for field in ("created_time_ms", "started_time_ms", "finished_time_ms"):
        row.redate(record.job, field)


# The first byte after an account's key prefix is the family of the row.
_ACCOUNT_ROWS: dict[int, _RowRepair] = {
    keys.account_record(b"")[0]: _edit(record_pb2.AccountRecord, _repair_account),
    keys.mailbox_record(b"")[0]: _edit(record_pb2.MailboxRecord, _repair_mailbox),
    keys.message_record(b"")[0]: _edit(record_pb2.MessageRecord, _repair_message),
    keys.change(b"")[0]: _edit_time(record_pb2.ChangeRecord, "time_ms"),
    keys.expunged_record(b"")[0]: _edit(record_pb2.ExpungedRecord, _repair_expunged),
    keys.upload(b"")[0]: _edit(record_pb2.UploadRecord, _repair_upload),
    keys.password(b"")[0]: _edit_time(record_pb2.PasswordRecord, "created_ms"),
    keys.document(b"")[0]: _edit(record_pb2.DocumentRecord, _repair_document),
    keys.last_login(b"")[0]: _edit_time(record_pb2.LastLoginRecord, "time_ms"),
    keys.mailbox_tombstone(b"")[0]: _edit(record_pb2.MailboxTombstone, _repair_mailbox_tombstone),
    keys.tombstone(b"")[0]: _edit_time(record_pb2.AccountTombstone, "deleted_ms"),
}
# These ranges are in key order.
_SHARD_ROWS: tuple[tuple[tuple[bytes, bytes], _RowRepair], ...] = (
    (keys.RECENT_DELETIONS, _repair_recent_deletion),
    ((keys.free_body(0), keys.free_body(rules.LATEST_MS)), _repair_free_body),
    (keys.ALIASES, _edit(record_pb2.AliasRecord, _repair_alias)),
    (
        (keys.COLD_SHARD, keys.COLD_SHARD + b"\0"),
        _edit(cold_pb2.ColdShardRecord, _repair_cold_shard),
    ),
    (keys.PACKS, _edit(cold_pb2.PackRecord, _repair_pack)),
    (keys.CLUSTER_JOBS, _edit(meta_pb2.MetaJobRecord, _repair_job)),
)
