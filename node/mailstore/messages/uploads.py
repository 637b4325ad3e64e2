"""Resumable uploads of large messages, in which each part is a body in its own log entry.

An upload is identified by its request_id within an account. Its row lists the parts received so
far, so any leader can continue it. A part with the wrong offset is rejected with the offset at
which to resume. The last part turns the upload into a blob (blobs.compose), which is kept for a
limited time if no message references it. No data is copied.
"""

from __future__ import annotations

from itertools import islice

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_not_found, prefix_of, state_of
from mailraft.node.mailstore.errors import Refused, bad_field
from mailraft.node.mailstore.maintenance import chores
from mailraft.node.mailstore.messages import blobs
from mailraft.node.mailstore.shard_clock import request_id_reused
from mailraft.node.mailstore.transaction import Context, Transaction
from mailraft.v1 import error_pb2


def begin(context: Context, command: command_pb2.Command) -> command_pb2.Reply:
    """Start or resume an upload, and reply with the offset at which the client must continue.

    The offset is 0 for a new upload. If the upload is already complete, the reply names its blob.
    """
    asked = command.begin_upload
    prefix = prefix_of(asked.account_id)
    account = _account(context.txn, prefix)
    _check_form(asked, command.request_id)
    key = keys.upload(prefix, command.request_id)
    upload = context.txn.read(key, record_pb2.UploadRecord)
    if upload is not None:
        if (upload.size_bytes, upload.sha256) != (asked.size_bytes, asked.sha256):
            raise request_id_reused()
        return _reply(account, upload)
    if 0 < account.quota_bytes < account.used_bytes + asked.size_bytes:
        raise Refused(
            error_pb2.ERROR_REASON_OVER_QUOTA,
            "quota exceeded",
            {"used_bytes": account.used_bytes, "max_bytes": account.quota_bytes},
        )
    rows = context.txn.scan(keys.upload(prefix), keys.after(keys.upload(prefix)))
    if sum(1 for _ in islice(rows, rules.UPLOADS_PER_ACCOUNT_MAX)) == rules.UPLOADS_PER_ACCOUNT_MAX:
        raise Refused(
            error_pb2.ERROR_REASON_OVERLOADED, "the account has too many open uploads; retry later"
        )
    upload = record_pb2.UploadRecord(
        format=rules.FORMAT,
        size_bytes=asked.size_bytes,
        sha256=asked.sha256,
        expires_ms=context.now_ms + rules.UPLOAD_WINDOW_MS,
    )
    context.txn.put(key, upload)
    chores.enqueue(context.txn, upload.expires_ms, chores.EXPIRE_UPLOADS, prefix)
    return _reply(account, upload)


def part(context: Context, command: command_pb2.Command) -> command_pb2.Reply:
    """Append one part to an upload. The part must start where the previous part ended."""
    asked = command.upload_part
    prefix = prefix_of(asked.account_id)
    account = _account(context.txn, prefix)
    body = blobs.new_body(context, asked.body)
    upload = context.txn.edit(keys.upload(prefix, command.request_id), record_pb2.UploadRecord)
    stored_bytes = 0 if upload is None else upload.received_bytes
    if upload is None or asked.offset_bytes != stored_bytes:
        raise Refused(
            error_pb2.ERROR_REASON_UPLOAD_OFFSET_MISMATCH,
            f"wrong upload offset; resume at offset {stored_bytes}",
            {"offset_bytes": stored_bytes},
        )
    received_bytes = stored_bytes + body.size_bytes
    if not 0 < body.size_bytes <= rules.UPLOAD_PART_MAX_BYTES or received_bytes > upload.size_bytes:
        raise bad_field(
            "body: the part is empty, exceeds the maximum part size, or exceeds the rest of the "
            "upload"
        )
    if body.size_bytes < rules.UPLOAD_PART_MIN_BYTES and received_bytes < upload.size_bytes:
        raise bad_field("body: only the last part may be smaller than the minimum part size")
    blobs.hold(context.txn, body)
    upload.received_bytes = received_bytes
    upload.stored_bytes += body.stored_bytes
    upload.parts.add(
        index=body.log_index,
        ordinal=body.ordinal,
        size_bytes=body.size_bytes,
        stored_bytes=body.stored_bytes,
    )
    if received_bytes == upload.size_bytes:
        upload.expires_ms = context.now_ms + rules.UPLOAD_WINDOW_MS
        blobs.compose(context.txn, asked.account_id, prefix, command.request_id, upload)
    return _reply(account, upload)


def drop(context: Context, command: command_pb2.Command) -> command_pb2.Reply:
    """Abort an upload and free its parts. A completed or unknown upload is left unchanged."""
    prefix = prefix_of(command.drop_upload.account_id)
    account = _account(context.txn, prefix)
    key = keys.upload(prefix, command.request_id)
    upload = context.txn.read(key, record_pb2.UploadRecord)
    if upload is not None and not _complete(upload):
        forget(context.txn, key, upload, context.now_ms)
    return _reply(account, record_pb2.UploadRecord())


def expire(txn: Transaction, prefix: bytes, due_ms: int, now_ms: int) -> bool:
    """Remove an account's incomplete uploads that expired at or before `due_ms`.

    Always returns False (no more work), because an account has few uploads.
    """
    for key, value in _rows(txn, prefix):
        upload = record_pb2.UploadRecord.FromString(value)
        if upload.expires_ms <= due_ms and not _complete(upload):
            forget(txn, key, upload, now_ms)
    return False


def clear(txn: Transaction, prefix: bytes, now_ms: int, left: int) -> int:
    """Remove uploads of a deleted account until `budget` parts have been removed.

    Returns the unused part of the budget.
    """
    for key, value in _rows(txn, prefix):
        if left <= 0:
            break
        upload = record_pb2.UploadRecord.FromString(value)
        left -= max(1, len(upload.parts))
        forget(txn, key, upload, now_ms)
    return left


def forget(txn: Transaction, key: bytes, upload: record_pb2.UploadRecord, now_ms: int) -> None:
    """Delete the row of an upload, and free its parts if the upload is incomplete."""
    txn.delete(key)
    if _complete(upload):
        blobs.disown(txn, upload)
    else:
        for each in upload.parts:
            blobs.let_go(txn, each.index, each.ordinal, now_ms)


def _complete(upload: record_pb2.UploadRecord) -> bool:
    return upload.received_bytes == upload.size_bytes


def _rows(txn: Transaction, prefix: bytes) -> list[tuple[bytes, bytes]]:
    start = keys.upload(prefix)
    return list(txn.scan(start, keys.after(start)))


def _account(txn: Transaction, prefix: bytes) -> record_pb2.AccountRecord:
    # The record is only read, because an upload does not change its account until a message
    # references the blob.
    account = txn.read(keys.account_record(prefix), record_pb2.AccountRecord)
    if account is None:
        raise account_not_found()
    return account


def _check_form(asked: command_pb2.BeginUpload, request_id: bytes) -> None:
    if not request_id:
        raise bad_field("request_id: is required because it identifies the upload")
    if not asked.size_bytes:
        raise bad_field("size_bytes: must not be 0")
    if len(asked.sha256) != 32:
        raise bad_field("sha256: must be 32 bytes long")
    if asked.size_bytes > rules.UPLOAD_MAX_BYTES:
        raise Refused(
            error_pb2.ERROR_REASON_MESSAGE_TOO_LARGE,
            "the upload is too large",
            {"size_bytes": asked.size_bytes, "max_bytes": rules.UPLOAD_MAX_BYTES},
        )


def _reply(account: record_pb2.AccountRecord, upload: record_pb2.UploadRecord) -> command_pb2.Reply:
    outcome = command_pb2.UploadOutcome(
        offset_bytes=upload.received_bytes, expires_ms=upload.expires_ms
    )
    if upload.parts and _complete(upload):
        first = upload.parts[0]
        outcome.blob.index, outcome.blob.ordinal = first.index, first.ordinal
    return command_pb2.Reply(format=rules.FORMAT, upload=outcome, state=state_of(account))
