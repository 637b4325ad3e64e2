"""Resumable uploads of large messages, in which each part is a body with its own log command.

An upload is identified by its request_id within an account. Its row lists the parts received so
far, so any leader can continue it. A part with the wrong offset is rejected with the offset at
which to resume. The last part turns the upload into a blob (blobs.compose), which is kept for a
limited time if no message references it. No data is copied.

Only the account that uploaded a blob can read it. Sharing it between accounts would need a
reference that belongs to no message, which neither log truncation nor garbage collection could
track.
"""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import (
    account_key_prefix,
    account_not_found_error,
    to_account_state,
)
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import blobs, upload_limits
from mailraft.node.mailstore.shard_clock import request_id_reused_error
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import error_pb2


def begin(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Start or resume an upload, and reply with the offset at which the client must continue.

    The offset is 0 for a new upload. If the upload is already complete, the reply names its blob.
    """
    arguments = command.begin_upload
    prefix = account_key_prefix(arguments.account_id)
    account = _read_account(context.txn, prefix)
    _validate_begin(arguments, command.request_id)
    key = keys.upload(prefix, command.request_id)
    upload = context.txn.read(key, record_pb2.UploadRecord)
    _check_uploader(context, upload)
    if upload is not None:
        if (upload.size_bytes, upload.sha256) != (arguments.size_bytes, arguments.sha256):
            raise request_id_reused_error()
        return _make_reply(account, upload)
    is_too_large = 0 < account.quota_bytes < account.used_bytes + arguments.size_bytes
    if is_too_large and not arguments.ignore_quota:
        raise MailstoreError(
            error_pb2.ERROR_REASON_OVER_QUOTA,
            "quota exceeded",
            {"used_bytes": account.used_bytes, "max_bytes": account.quota_bytes},
        )
    upload = record_pb2.UploadRecord(
        format=rules.FORMAT,
        size_bytes=arguments.size_bytes,
        sha256=arguments.sha256,
        uploader=context.delegate.grantee_id if context.delegate else b"",
        expires_ms=context.now_ms + rules.UPLOAD_WINDOW_MS,
        for_delivery=arguments.for_delivery,
    )
    others = upload_limits.list_uploads(context.txn, prefix)
    if arguments.evict_oldest:
        victim = upload_limits.choose_victim(others, upload, context.now_ms)
        if victim is not None:
            _evict(context, prefix, victim)
    elif upload_limits.is_at_shared_limit(others, is_delegate=context.delegate is not None):
        raise upload_limits.too_many_uploads_error()
    context.txn.put(key, upload)
    task_queue.enqueue(context.txn, upload.expires_ms, task_queue.EXPIRE_UPLOADS, prefix)
    return _make_reply(account, upload)


def add_part(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Append one part to an upload. The part must start where the previous part ended."""
    arguments = command.upload_part
    prefix = account_key_prefix(arguments.account_id)
    account = _read_account(context.txn, prefix)
    body = blobs.resolve_new_body(context, arguments.body)
    upload = context.txn.edit(keys.upload(prefix, command.request_id), record_pb2.UploadRecord)
    _check_uploader(context, upload)
    stored_bytes = 0 if upload is None else upload.received_bytes
    if upload is None or arguments.offset_bytes != stored_bytes:
        raise MailstoreError(
            error_pb2.ERROR_REASON_UPLOAD_OFFSET_MISMATCH,
            f"wrong upload offset; resume at offset {stored_bytes}",
            {"offset_bytes": stored_bytes},
        )
    received_bytes = stored_bytes + body.size_bytes
    if not 0 < body.size_bytes <= rules.UPLOAD_PART_MAX_BYTES or received_bytes > upload.size_bytes:
        raise bad_field_error(
            "body: the part is empty, exceeds the maximum part size, or exceeds the rest of the "
            "upload"
        )
    if body.size_bytes < rules.UPLOAD_PART_MIN_BYTES and received_bytes < upload.size_bytes:
        raise bad_field_error("body: only the last part may be smaller than the minimum part size")
    blobs.hold_part(context.txn, body)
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
        blobs.compose(context.txn, arguments.account_id, prefix, command.request_id, upload)
    return _make_reply(account, upload)


def drop(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Abort an upload and free its parts. A completed or unknown upload is left unchanged."""
    prefix = account_key_prefix(command.drop_upload.account_id)
    account = _read_account(context.txn, prefix)
    key = keys.upload(prefix, command.request_id)
    upload = context.txn.read(key, record_pb2.UploadRecord)
    _check_uploader(context, upload)
    if upload is not None and not _is_complete(upload):
        remove(context.txn, key, upload, context.now_ms)
    return _make_reply(account, record_pb2.UploadRecord())


def expire(txn: Transaction, prefix: bytes, due_ms: int, now_ms: int) -> bool:
    """Remove an account's incomplete uploads that expired at or before `due_ms`.

    Always returns False (no more work), because an account has few uploads.
    """
    for key, upload in upload_limits.list_uploads(txn, prefix):
        if upload.expires_ms <= due_ms and not _is_complete(upload):
            remove(txn, key, upload, now_ms)
    return False


def clear(txn: Transaction, prefix: bytes, now_ms: int, budget: int) -> int:
    """Remove uploads of a deleted account until `budget` parts have been removed.

    Returns the unused part of the budget.
    """
    for key, upload in upload_limits.list_uploads(txn, prefix):
        if budget <= 0:
            break
        budget -= max(1, len(upload.parts))
        remove(txn, key, upload, now_ms)
    return budget


def remove(txn: Transaction, key: bytes, upload: record_pb2.UploadRecord, now_ms: int) -> None:
    """Delete the row of an upload, and free its parts if the upload is incomplete."""
    txn.delete(key)
    if _is_complete(upload):
        blobs.detach_upload(txn, upload)
    else:
        for part in upload.parts:
            blobs.release_part(txn, part.index, part.ordinal, now_ms)


def _evict(context: CommandContext, prefix: bytes, victim: upload_limits.StoredUpload) -> None:
    remove(context.txn, victim.key, victim.record, context.now_ms)
    if _is_complete(victim.record):
        blobs.expire_upload(context.txn, prefix, victim.record, context.now_ms)


def _check_uploader(context: CommandContext, upload: record_pb2.UploadRecord | None) -> None:
    """Raise REQUEST_ID_REUSED if a delegate names an upload that someone else began."""
    if context.delegate and upload is not None and upload.uploader != context.delegate.grantee_id:
        raise request_id_reused_error()


def _is_complete(upload: record_pb2.UploadRecord) -> bool:
    return upload.received_bytes == upload.size_bytes


def _read_account(txn: Transaction, prefix: bytes) -> record_pb2.AccountRecord:
    # The record is only read, because an upload does not change its account until a message
    # references the blob.
    account = txn.read(keys.account_record(prefix), record_pb2.AccountRecord)
    if account is None:
        raise account_not_found_error()
    return account


def _validate_begin(arguments: command_pb2.BeginUpload, request_id: bytes) -> None:
    if not request_id:
        raise bad_field_error("request_id: is required because it identifies the upload")
    if not arguments.size_bytes:
        raise bad_field_error("size_bytes: must not be 0")
    if len(arguments.sha256) != 32:
        raise bad_field_error("sha256: must be 32 bytes long")
    if arguments.size_bytes > rules.UPLOAD_MAX_BYTES:
        raise MailstoreError(
            error_pb2.ERROR_REASON_MESSAGE_TOO_LARGE,
            "the upload is too large",
            {"size_bytes": arguments.size_bytes, "max_bytes": rules.UPLOAD_MAX_BYTES},
        )


def _make_reply(
    account: record_pb2.AccountRecord, upload: record_pb2.UploadRecord
) -> command_pb2.Reply:
    outcome = command_pb2.UploadOutcome(
        offset_bytes=upload.received_bytes, expires_ms=upload.expires_ms
    )
    if upload.parts and _is_complete(upload):
        first = upload.parts[0]
        outcome.blob.index, outcome.blob.ordinal = first.index, first.ordinal
    return command_pb2.Reply(format=rules.FORMAT, upload=outcome, state=to_account_state(account))
