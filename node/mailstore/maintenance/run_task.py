"""The command that runs one step of a queued maintenance task.

One such task removes change records that are older than rules.CHANGES_KEPT_MS. The account's
trimmed_modseq records how far the history was trimmed, and a request for changes since an earlier
state is rejected with STATE_TOO_OLD.
"""

from __future__ import annotations

from collections.abc import Callable

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import account_delete, mailbox_change, mailbox_tombstones
from mailraft.node.mailstore.accounts.account_change import AccountChange, account_key_prefix
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.documents import commands as documents
from mailraft.node.mailstore.errors import bad_field_error
from mailraft.node.mailstore.maintenance import retention, task_queue
from mailraft.node.mailstore.messages import expunge, thread_merges, uploads
from mailraft.node.mailstore.queries import changes_rows
from mailraft.node.mailstore.transaction import CommandContext

_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX
_StepHandler = Callable[[AccountChange, command_pb2.DoChore], bool]


def run_step(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Run one step of a maintenance task if it is still queued and due.

    The task stays in the queue while it has more work to do.
    """
    task = command.do_chore
    prefix = account_key_prefix(task.account_id)
    if task.due_ms < 0 or task.kind not in command_pb2.ChoreKind.values() or not task.kind:
        raise bad_field_error("the maintenance command has an invalid kind or scheduled time")
    reply = command_pb2.Reply(format=rules.FORMAT, chore=command_pb2.ChoreOutcome())
    key = keys.maintenance_task(task.due_ms, task.kind, prefix, task.number)
    if task.due_ms > context.now_ms or context.txn.get(key) is None:
        return reply
    context.txn.delete(key)  # The step may schedule the task again for a different time.
    if task.kind == task_queue.CLEAR_ACCOUNT:
        reply.chore.more = _clear_account(context, prefix)
    elif context.txn.get(keys.account_record(prefix)) is not None:
        account = AccountChange(context, prefix)
        count_before = _count_ruled_messages(account, task)
        reply.chore.more = _STEP_HANDLERS[task.kind](account, task)
        reply.chore.count = count_before - _count_ruled_messages(account, task)
        reply.state.CopyFrom(account.close())
    if reply.chore.more:
        context.txn.put(key, b"")
    return reply


def _count_ruled_messages(account: AccountChange, task: command_pb2.DoChore) -> int:
    """Return the number of messages in the mailbox whose retention rule a task applies, or 0."""
    if task.kind != task_queue.APPLY_RETENTION:
        return 0
    mailbox = account.edit_mailbox(task.number)
    return 0 if mailbox is None else mailbox.total_messages


def _clear_account(context: CommandContext, prefix: bytes) -> bool:
    tombstone = context.txn.read(keys.tombstone(prefix), record_pb2.AccountTombstone)
    if tombstone is None or not tombstone.clearing:
        return False
    return account_delete.clear(context, prefix)


def _clear_mailbox(account: AccountChange, task: command_pb2.DoChore) -> bool:
    if account.txn.get(keys.deleted_mailbox_record(account.prefix, task.number)) is None:
        return False
    return mailbox_change.clear(account, task.number, account.context.step_messages)


def _trim_changes(account: AccountChange, task: command_pb2.DoChore) -> bool:
    """Remove up to 1,000 expired change records, and return whether more have expired.

    The vanished UIDs of the same MODSEQs are removed too. If the account has newer change records,
    the task is scheduled again for when they expire.
    """
    record, txn, prefix = account.record, account.txn, account.prefix
    if record.trim_due_ms != task.due_ms:
        return False
    jumps = ClockJumps.read(txn, account.context.now_ms)
    oldest_ms = jumps.compute_cutoff_ms(rules.CHANGES_KEPT_MS)
    mailboxes: set[int] = set()
    last = next_ms = 0
    start = keys.change(prefix)
    for count, (key, value) in enumerate(txn.scan(start, keys.prefix_end(start[:-8]))):
        change = record_pb2.ChangeRecord.FromString(value)
        if change.time_ms > oldest_ms or count >= rules.MESSAGES_PER_COMMAND_MAX:
            next_ms = change.time_ms
            break
        last = int(keys.U64.unpack(key[-8:])[0])
        mailboxes.update(item.number for item in change.changes if item.object == _MAILBOX)
    if last:
        txn.delete_range(start, keys.change(prefix, last + 1))
        record.trimmed_modseq = max(last, record.trimmed_modseq if task.keep_modseq_floor else 0)
        for mailbox in sorted(mailboxes):
            changes_rows.trim(txn, prefix, mailbox, last)
    if next_ms and next_ms <= oldest_ms:
        return True
    record.trim_due_ms = 0
    if next_ms:
        end_ms = jumps.compute_end_ms(next_ms, rules.CHANGES_KEPT_MS)
        record.trim_due_ms = end_ms + rules.TRIM_INTERVAL_MS
        task_queue.enqueue(txn, record.trim_due_ms, task_queue.TRIM_CHANGES, prefix)
    return False


_STEP_HANDLERS: dict[int, _StepHandler] = {
    task_queue.CLEAR_MAILBOX: _clear_mailbox,
    task_queue.FORGET_EXPUNGED: lambda account, task: expunge.purge_expired(account, task.due_ms),
    task_queue.APPLY_RETENTION: lambda account, task: retention.apply(
        account, task.number, task.due_ms, keep_recoverable=task.keep_recoverable
    ),
    task_queue.PURGE_MAILBOX: mailbox_tombstones.purge,
    task_queue.MERGE_THREADS: lambda account, _: thread_merges.run_step(account),
    task_queue.TRIM_CHANGES: _trim_changes,
    task_queue.EXPIRE_UPLOADS: lambda account, task: uploads.expire(
        account.txn, account.prefix, task.due_ms, account.context.now_ms
    ),
    task_queue.PURGE_DOCUMENTS: lambda account, task: documents.purge_expired(account, task.due_ms),
}
