"""The PurgeExpunged command, which applies a shortened undelete window to earlier deletions.

An expunged message normally keeps the window that applied when it was expunged. On a full disk,
an operator could then only wait for days after deleting mail.
"""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, account_key_prefix
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.messages import expunge
from mailraft.node.mailstore.transaction import CommandContext, Transaction


def purge(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Purge those of the listed messages whose current undelete window has ended."""
    txn = context.txn
    prefix = account_key_prefix(command.purge_expunged.account_id)
    reply = command_pb2.Reply(format=rules.FORMAT, chore=command_pb2.ChoreOutcome())
    if txn.get(keys.account_record(prefix)) is None:
        return reply
    account = AccountChange(context, prefix)
    default_ms = account.record.undelete_window_ms or context.undelete_window_ms
    for number in command.purge_expunged.messages[: rules.MESSAGES_PER_COMMAND_MAX]:
        # The message or its window may have changed since the proposer read them.
        row = expunge.read_expunged_row(txn, prefix, number)
        if row is not None and has_window_ended(txn, prefix, row, default_ms, context.now_ms):
            expunge.purge(account, row)
            reply.chore.count += 1
    reply.state.CopyFrom(account.close())
    return reply


def has_window_ended(
    txn: Transaction, prefix: bytes, row: record_pb2.ExpungedRecord, default_ms: int, now_ms: int
) -> bool:
    """Return whether the current windows of all former mailboxes of a message have ended.

    `default_ms` is the window of the account.
    """
    jumps = ClockJumps.read(txn, now_ms)
    for membership in row.message.memberships:
        mailbox = _find_mailbox(txn, prefix, membership.mailbox)
        if mailbox is None:
            # The mailbox may have had a window of its own, so the original one stays in force.
            window_ms = expunge.get_window_ms(row)
        elif mailbox.retention.HasField("undelete_window_ms"):
            window_ms = mailbox.retention.undelete_window_ms
        else:
            window_ms = default_ms
        if not jumps.has_elapsed(row.expunged_ms, window_ms):
            return False
    return True


def _find_mailbox(txn: Transaction, prefix: bytes, number: int) -> record_pb2.MailboxRecord | None:
    tombstone = txn.read(keys.mailbox_tombstone(prefix, number), record_pb2.MailboxTombstone)
    if tombstone is not None:
        return tombstone.mailbox
    return txn.read(keys.mailbox_record(prefix, number), record_pb2.MailboxRecord)
