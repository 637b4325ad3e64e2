"""The DeleteAccount command, and the removal of a deleted account's data.

The account record is deleted immediately, so no later call finds the account. A tombstone of about
50 bytes keeps its last state permanently. A later account with the same name starts above that
state: it has a later incarnation, higher UIDVALIDITY values (RFC 9051 section 2.3.1.1) and message
numbers that were never used before. From feature level 10, it is archived (tombstones.py).

References to bodies are released message by message, up to 1,000 per command, and the remaining
rows are then removed with one range deletion. Until that has finished, creating an account with the
same name fails with the retryable error OVERLOADED.

A key prefix for each incarnation was rejected, because it would lengthen the key of every row.
"""

from __future__ import annotations

from itertools import islice

from mailraft.internal.v1 import command_pb2, feed_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import feed_records, rules
from mailraft.node.mailstore.accounts import logins, name_pointers, tombstones
from mailraft.node.mailstore.accounts.account_change import open_account, to_account_state
from mailraft.node.mailstore.documents import rows as document_rows
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import blobs, uploads
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import error_pb2


def delete(context: CommandContext, command: command_pb2.DeleteAccount) -> command_pb2.Reply:
    """Delete an account. The reply contains the final state of the deleted incarnation."""
    account = open_account(context, command, allow_frozen=True)
    record, prefix = account.record, account.prefix
    if command.HasField("if_object"):
        account.check_etag(command.if_object, record.object_modseq, "account")
    if record.used_messages and not command.force:
        raise MailstoreError(
            error_pb2.ERROR_REASON_ACCOUNT_NOT_EMPTY, "the account still contains messages"
        )
    if command.alias_target:
        name_pointers.check_target_round(context, command.pointer_round)
    tombstone = record_pb2.AccountTombstone(
        format=rules.FORMAT,
        restore_epoch=record.restore_epoch,
        creation_index=record.creation_index,
        modseq=record.modseq,
        last_uid_validity=record.last_uid_validity,
        next_message=record.next_message,
        deleted_ms=context.now_ms,
        clearing=True,
    )
    if command.record_next_mailbox:
        tombstone.next_mailbox = record.next_mailbox
    state = to_account_state(record)
    deletion = feed_pb2.FeedObject(
        object=record_pb2.OBJECT_KIND_ACCOUNT, change=record_pb2.CHANGE_KIND_DESTROYED
    )
    feed_records.append(context, prefix, record, [deletion])
    context.txn.put(keys.tombstone(prefix), tombstone)
    context.txn.delete(keys.account_record(prefix))
    if clear(context, prefix):
        task_queue.enqueue(context.txn, task_queue.NOW, task_queue.CLEAR_ACCOUNT, prefix)
    if command.archive_tombstone:
        tombstones.archive(context, prefix)
    if command.alias_target:
        logins.put_alias(context, command.account_id, [command.alias_target])
    return command_pb2.Reply(format=rules.FORMAT, deleted=command_pb2.DeleteOutcome(), state=state)


def clear(context: CommandContext, prefix: bytes) -> bool:
    """Remove a batch of a deleted account's messages and documents. Return whether more remain.

    The messages release their bodies. Maintenance tasks that are still queued for the account find
    no account when they run, and remove themselves.
    """
    txn = context.txn
    if release_references(context, prefix, context.step_messages) <= 0:
        return True
    txn.delete_range(*keys.account_rows(prefix))
    # Deleted by key as well, so that watchers of this key are notified.
    txn.delete(keys.account_record(prefix))
    tombstone = txn.edit(keys.tombstone(prefix), record_pb2.AccountTombstone)
    assert tombstone is not None
    tombstone.clearing = False
    return False


def release_references(context: CommandContext, prefix: bytes, budget: int) -> int:
    """Remove up to `budget` objects of an account that other rows of the shard depend on.

    Returns the unused budget, which is positive only if no such object remains.
    """
    txn, now_ms = context.txn, context.now_ms
    start = keys.message_record(prefix)
    for key, value in islice(txn.scan(start, keys.prefix_end(start[:-8])), budget):
        message = record_pb2.MessageRecord.FromString(value)
        blobs.release(txn, prefix, message.body, now_ms)
        txn.delete(key)
        budget -= 1
    start = keys.expunged_record(prefix)
    for key, value in islice(txn.scan(start, keys.prefix_end(start[:-8])), budget):
        row = record_pb2.ExpungedRecord.FromString(value)
        blobs.release(txn, prefix, row.message.body, now_ms)
        txn.delete(key)
        budget -= 1
    budget = uploads.clear(txn, prefix, now_ms, budget)
    return document_rows.clear(txn, prefix, budget)


def read_tombstone(txn: Transaction, prefix: bytes) -> record_pb2.AccountTombstone | None:
    """Return the tombstone of a deleted account with this key prefix, if there is one.

    A new account starts its counters above those of the tombstone. Raises OVERLOADED while the data
    of the deleted account is still being removed.
    """
    tombstone = tombstones.read(txn, prefix)
    if tombstone is not None and tombstone.clearing:
        raise MailstoreError(
            error_pb2.ERROR_REASON_OVERLOADED,
            "a deleted account with this id is still being removed; retry later",
        )
    return tombstone
