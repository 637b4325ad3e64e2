"""The commands that change documents: WriteDocuments, the changes in Append, and the purge."""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.documents import validation
from mailraft.node.mailstore.documents.rows import DocumentRows, is_expired
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import error_pb2
from mailraft.wire.documents import get_reserved_collections

_MUST_EXIST = (command_pb2.DOCUMENT_OPERATION_UPDATE, command_pb2.DOCUMENT_OPERATION_CHECK)


def write(context: CommandContext, command: command_pb2.WriteDocuments) -> command_pb2.Reply:
    """Apply changes to the documents of an account atomically, with a single MODSEQ."""
    account = open_account(context, command)
    apply_changes(account, command)
    return command_pb2.Reply(
        format=rules.FORMAT, documents=command_pb2.DocumentsOutcome(), state=account.close()
    )


def apply_changes(
    account: AccountChange, command: command_pb2.WriteDocuments | command_pb2.Append
) -> None:
    """Apply changes to documents. If this raises, the caller must roll back the transaction."""
    changes = command.document_changes
    if not changes:
        return
    validation.check_changes(changes, "changes")
    rows, now_ms = DocumentRows(account), account.context.now_ms
    for change in changes:
        stored = rows.read(change.name)
        visible = None if stored is None or is_expired(stored, now_ms) else stored
        _check_precondition(account, change, visible)
        match change.operation:
            case command_pb2.DOCUMENT_OPERATION_PUT:
                content = change.content
                record = record_pb2.DocumentRecord(
                    format=rules.FORMAT,
                    modseq=account.modseq,
                    size_bytes=len(content),
                    modified_ms=now_ms,
                    expire_ms=change.expire_ms,
                    due_ms=change.due_ms,
                )
                rows.write(change.name, stored, record, content)
            case command_pb2.DOCUMENT_OPERATION_UPDATE:
                assert stored is not None
                rows.write(change.name, stored, _update_times(account, stored, change), None)
            case command_pb2.DOCUMENT_OPERATION_DELETE if stored is not None:
                rows.delete(change.name, stored)
        if change.submission_changes:
            account.record_submission_changes(change)
    reserved = get_reserved_collections(command.account_id, account.context.collections_level)
    # The limits apply to the result, so a full collection can replace one document with another.
    _check_limits(rows.list_collections(), reserved)
    rows.close()


def purge_expired(account: AccountChange, due_ms: int) -> bool:
    """Remove one batch of an account's expired documents, and return whether more have expired."""
    rows, context = DocumentRows(account), account.context
    if rows.purge_due_ms != due_ms:  # The task belongs to a deleted account with the same id.
        return False
    next_ms = 0
    jumps = ClockJumps.read(account.txn, context.now_ms)
    start, end = keys.document_expiries(account.prefix)
    for count, (key, _) in enumerate(account.txn.scan(start, end)):
        expire_ms, name = keys.parse_document_expiry(key)
        purge_ms = _compute_purge_ms(expire_ms, jumps)
        if purge_ms > context.now_ms or count >= context.step_messages:
            next_ms = purge_ms
            break
        record = rows.read(name)
        assert record is not None
        rows.delete(name, record)
    has_more = 0 < next_ms <= context.now_ms
    if not has_more:
        rows.schedule_purge(next_ms)
    rows.close()
    return has_more


def _compute_purge_ms(expire_ms: int, jumps: ClockJumps) -> int:
    """Return when an expired document is removed. Until then, a rewind can bring it back."""
    if any(each.from_ms < expire_ms <= each.to_ms for each in jumps.intervals):
        return jumps.compute_end_ms(expire_ms, rules.DOCUMENT_HOLD_MS)
    return expire_ms


def _update_times(
    account: AccountChange, stored: record_pb2.DocumentRecord, change: command_pb2.DocumentChange
) -> record_pb2.DocumentRecord:
    record = record_pb2.DocumentRecord()
    record.CopyFrom(stored)
    record.modseq = account.modseq
    if change.HasField("expire_ms"):
        record.expire_ms = change.expire_ms
    if change.HasField("due_ms"):
        record.due_ms = change.due_ms
    return record


def _check_precondition(
    account: AccountChange,
    change: command_pb2.DocumentChange,
    record: record_pb2.DocumentRecord | None,
) -> None:
    """Raise ETAG_MISMATCH unless a change may be applied. `record` is None if absent or expired."""
    metadata: dict[str, int | str] = {"document": change.name}
    if record is None:
        must_exist = change.operation in _MUST_EXIST and not change.if_absent
        if not (must_exist or change.HasField("if_object")):
            return
        cause = "does not exist"
    else:
        current = command_pb2.AccountState(
            restore_epoch=account.record.restore_epoch,
            creation_index=account.record.creation_index,
            modseq=record.modseq,
        )
        if change.if_absent:
            cause = "already exists"
        elif change.HasField("if_object") and change.if_object != current:
            cause = "was modified after it was read"
        else:
            return
        metadata["restore_epoch"] = current.restore_epoch
        metadata["creation_index"] = current.creation_index
        metadata["modseq"] = current.modseq
    raise MailstoreError(
        error_pb2.ERROR_REASON_ETAG_MISMATCH, f"etag mismatch: the document {cause}", metadata
    )


def _check_limits(
    collections: Sequence[record_pb2.CollectionTotals], reserved: frozenset[str]
) -> None:
    counted = sum(each.name not in reserved for each in collections)
    if counted > rules.COLLECTIONS_PER_ACCOUNT_MAX:
        raise MailstoreError(
            error_pb2.ERROR_REASON_LIMIT_REACHED,
            f"limit reached: at most {rules.COLLECTIONS_PER_ACCOUNT_MAX} collections of documents "
            "per account",
            {"limit": "collections", "max": rules.COLLECTIONS_PER_ACCOUNT_MAX},
        )
    for totals in collections:
        for unit, used, maximum in (
            ("documents", totals.documents, rules.DOCUMENTS_PER_COLLECTION_MAX),
            ("bytes", totals.size_bytes, rules.COLLECTION_MAX_BYTES),
        ):
            if used > maximum:
                raise MailstoreError(
                    error_pb2.ERROR_REASON_LIMIT_REACHED,
                    f'limit reached: at most {maximum} {unit} in the collection "{totals.name}"',
                    {"limit": f"{unit}_per_collection", "max": maximum, "collection": totals.name},
                )
