"""The ExpungeMessages command, and the retention of expunged messages for undeletion.

A message that is removed from its last mailbox is destroyed: it appears in no listing, has no UID
and uses no quota. It is kept as an expunged row, with its last memberships and its reference to its
body, for the longest undelete window of the mailboxes that it was in. Nothing is kept when a
message is removed from one of several mailboxes, because the message still exists.

The account's quota also limits the expunged messages that are kept. If keeping a message would
exceed quota_bytes, the message is purged as soon as it is expunged.
"""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules, uid_sets
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.errors import bad_field_error, check_reply_size
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import blobs, memberships, selection, thread_merges, threads
from mailraft.node.mailstore.messages.selection import SelectedMessage
from mailraft.node.mailstore.transaction import CommandContext, Transaction

_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
ANY_MAILBOX = (
    0  # The mailbox number of the expunged_modseq_index rows that index the entire account.
)


def expunge(context: CommandContext, command: command_pb2.ExpungeMessages) -> command_pb2.Reply:
    """Expunge the selected messages.

    Messages selected by id are removed from all their mailboxes. Messages selected by UID are
    removed only from that mailbox (UID EXPUNGE, RFC 9051 section 6.4.9).
    """
    by_uid = command.messages.HasField("uids")
    if command.only_deleted and not by_uid:
        raise bad_field_error("only_deleted: requires a selection by UID")
    account = open_account(context, command)
    selected = selection.select(account, command.messages)
    outcome = command_pb2.ExpungeOutcome(
        not_found=selected.not_found, resume_uid=selected.resume_uid
    )
    expunged_uids = []
    for selected_message in selected.found:
        membership = selected_message.membership
        if command.only_deleted and (membership is None or not membership.deleted):
            continue
        if remove_message(account, selected_message):
            outcome.destroyed.append(selected_message.message.message)
        expunged_uids.append(selected_message.uid)
    if by_uid:
        outcome.vanished.extend(uid_sets.to_range_list(expunged_uids))
        outcome.highest_modseq = account.read_mailbox(selected.mailbox).highest_modseq
    state = account.close()
    check_reply_size(outcome)
    return command_pb2.Reply(format=rules.FORMAT, expunged=outcome, state=state)


def remove_message(account: AccountChange, selected: SelectedMessage) -> bool:
    """Remove a message from the mailbox it was selected in, or from all if selected by id.

    Returns True if the message was destroyed because it is no longer in any mailbox.
    """
    message = selection.edit(account, selected.message.message)
    snapshot = record_pb2.MessageRecord()
    snapshot.CopyFrom(message)
    for membership in list(message.memberships):
        if selected.membership is None or membership.mailbox == selected.membership.mailbox:
            memberships.leave(account, message, membership)
    if message.memberships:
        account.record_message_updated(message)
        return False
    destroy(account, snapshot)
    return True


def destroy(account: AccountChange, snapshot: record_pb2.MessageRecord) -> None:
    """Destroy a message that has left its last mailbox, keeping it for undeletion if possible.

    `snapshot` is the message's record from before its memberships were removed.
    """
    txn, prefix, record = account.txn, account.prefix, account.record
    record.used_bytes -= snapshot.size_bytes
    record.used_messages -= 1
    txn.delete(keys.message_record(prefix, snapshot.message))
    txn.delete(keys.thread_member(prefix, snapshot.thread, snapshot.message))
    account.record_destroyed(_MESSAGE, snapshot.message, thread=snapshot.thread)
    window_ms = max(
        resolve_undelete_window_ms(account, membership.mailbox)
        for membership in snapshot.memberships
    )
    if not window_ms or 0 < record.quota_bytes < record.kept_bytes + snapshot.size_bytes:
        _release_references(account, snapshot)
    else:
        _store_expunged(account, snapshot, window_ms)


def resolve_undelete_window_ms(account: AccountChange, number: int) -> int:
    """Return the undelete window of a mailbox, which defaults to that of its account."""
    for key in (keys.mailbox_record, keys.deleted_mailbox_record):
        mailbox = account.txn.read(key(account.prefix, number), record_pb2.MailboxRecord)
        if mailbox is not None and mailbox.retention.HasField("undelete_window_ms"):
            return mailbox.retention.undelete_window_ms
    return account.record.undelete_window_ms or account.context.undelete_window_ms


def _store_expunged(
    account: AccountChange, snapshot: record_pb2.MessageRecord, window_ms: int
) -> None:
    now_ms = account.context.now_ms
    row = record_pb2.ExpungedRecord(
        format=rules.FORMAT,
        message=snapshot,
        expunged_ms=now_ms,
        expires_ms=min(now_ms + window_ms, rules.LATEST_MS),
        modseq=account.modseq,
        holds_thread=thread_merges.hold(account, snapshot.thread),
    )
    txn, prefix = account.txn, account.prefix
    txn.put(keys.expunged_record(prefix, snapshot.message), row)
    for key in _build_index_keys(prefix, row):
        txn.put(key, b"")
    _schedule_purge(txn, prefix, row)
    account.record.kept_bytes += snapshot.size_bytes
    account.record.kept_messages += 1


def _schedule_purge(txn: Transaction, prefix: bytes, row: record_pb2.ExpungedRecord) -> None:
    # One task covers all messages that expire in the same interval, because a task per message
    # would double the work.
    step = -(-row.expires_ms // rules.PURGE_INTERVAL_MS)
    task_queue.enqueue(txn, step * rules.PURGE_INTERVAL_MS, task_queue.FORGET_EXPUNGED, prefix)


def get_window_ms(row: record_pb2.ExpungedRecord) -> int:
    """Return the undelete window that applied when a message was expunged."""
    return row.expires_ms - row.postponed_ms - row.expunged_ms


def is_recoverable(row: record_pb2.ExpungedRecord, jumps: ClockJumps) -> bool:
    """Return whether the undelete window of an expunged message is still open."""
    return not jumps.has_elapsed(row.expunged_ms, get_window_ms(row))


def reschedule(
    txn: Transaction, prefix: bytes, row: record_pb2.ExpungedRecord, expires_ms: int
) -> None:
    """Move the purge of an expunged message to another time. The caller stores the row."""
    txn.delete(keys.expiry_index(prefix, row.expires_ms, row.message.message))
    row.expires_ms = expires_ms
    txn.put(keys.expiry_index(prefix, expires_ms, row.message.message), b"")
    _schedule_purge(txn, prefix, row)


def _postpone(account: AccountChange, number: int, jumps: ClockJumps) -> None:
    row = account.txn.edit(keys.expunged_record(account.prefix, number), record_pb2.ExpungedRecord)
    assert row is not None
    end_ms = jumps.compute_end_ms(row.expunged_ms, get_window_ms(row))
    row.postponed_ms += end_ms - row.expires_ms
    reschedule(account.txn, account.prefix, row, end_ms)


def delete_expunged_rows(account: AccountChange, row: record_pb2.ExpungedRecord) -> None:
    """Delete the rows of an expunged message that is being undeleted or purged."""
    txn, prefix = account.txn, account.prefix
    txn.delete(keys.expunged_record(prefix, row.message.message))
    for key in _build_index_keys(prefix, row):
        txn.delete(key)
    account.record.kept_bytes -= row.message.size_bytes
    account.record.kept_messages -= 1
    if row.holds_thread:
        thread_merges.release(account, row.message.thread)


def _build_index_keys(prefix: bytes, row: record_pb2.ExpungedRecord) -> list[bytes]:
    number = row.message.message
    mailboxes = {ANY_MAILBOX, *(membership.mailbox for membership in row.message.memberships)}
    return [
        keys.expiry_index(prefix, row.expires_ms, number),
        *(
            keys.expunged_modseq_index(prefix, mailbox, row.modseq, number)
            for mailbox in sorted(mailboxes)
        ),
    ]


def _release_references(account: AccountChange, message: record_pb2.MessageRecord) -> None:
    threads.leave(account, message)
    blobs.release(account.txn, account.prefix, message.body, account.context.now_ms)


def purge(account: AccountChange, row: record_pb2.ExpungedRecord) -> None:
    """Permanently remove an expunged message."""
    delete_expunged_rows(account, row)
    _release_references(account, row.message)


def purge_expired(account: AccountChange, due_ms: int) -> bool:
    """Purge one batch of expunged messages whose undelete window has ended.

    Returns whether more remain. Readers see no change, so no MODSEQ is consumed.
    """
    jumps = ClockJumps.read(account.txn, account.context.now_ms)
    last_ms = min(due_ms, account.context.now_ms)
    start, end = keys.expiry_index(account.prefix), keys.expiry_index(account.prefix, last_ms + 1)
    for count, (key, _) in enumerate(account.txn.scan(start, end)):
        if count >= account.context.step_messages:
            return True
        row = read_expunged_row(account.txn, account.prefix, keys.parse_message_number(key))
        assert row is not None, "an expiry row refers to a missing expunged message"
        if is_recoverable(row, jumps):
            _postpone(account, row.message.message, jumps)
        else:
            purge(account, row)
    return False


def read_expunged_row(
    txn: Transaction, prefix: bytes, number: int
) -> record_pb2.ExpungedRecord | None:
    return txn.read(keys.expunged_record(prefix, number), record_pb2.ExpungedRecord)
