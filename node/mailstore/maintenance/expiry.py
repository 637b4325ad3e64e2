"""The ExpireMessages command, which applies the cluster's age for a role to one mailbox.

The age is not stored in the mailbox, so a change of the setting needs no write to any account.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, account_key_prefix
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.messages import expunge, memberships, selection
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.transaction import CommandContext


def scan_expired(
    view: View, action: command_pb2.ExpireMessages, now_ms: int
) -> Iterator[tuple[int, record_pb2.MembershipRecord]]:
    """Yield the number and the membership of each message that has expired, oldest first."""
    prefix = account_key_prefix(action.account_id)
    # Unlike get(), this does not evict the rows that deliveries need from the view's cache.
    account, number = view.get_many(
        [keys.account_record(prefix), keys.mailbox_role(prefix, action.role)]
    )
    if account is None or number is None or not action.after_ms:
        return
    [stored] = view.get_many([keys.mailbox_record(prefix, int.from_bytes(number))])
    mailbox = record_pb2.MailboxRecord.FromString(stored or b"")
    cutoff_ms = ClockJumps.read(view, now_ms).compute_cutoff_ms(action.after_ms)
    has_own_rule = mailbox.retention.expunge_after_ms or mailbox.retention.ignore_default
    if has_own_rule or not mailbox.total_messages or mailbox.role_changed_ms > cutoff_ms:
        return
    # UIDs ascend with the time of arrival.
    for _, value in queries.scan_uids(view, prefix, mailbox.mailbox, 1, rules.UINT32_MAX):
        stored = view.get(keys.message_record(prefix, int.from_bytes(value)))
        message = record_pb2.MessageRecord.FromString(stored or b"")
        membership = memberships.find(message, mailbox.mailbox)
        if membership is None or membership.saved_ms > cutoff_ms:
            return
        yield message.message, membership


def expire(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Expunge one batch of expired messages, and report whether more may remain."""
    action = command.expire_messages
    expired = [*islice(scan_expired(context.txn, action, context.now_ms), context.step_messages)]
    outcome = command_pb2.ChoreOutcome(more=len(expired) == context.step_messages)
    if not expired:
        return command_pb2.Reply(format=rules.FORMAT, chore=outcome)
    account = AccountChange(context, account_key_prefix(action.account_id))
    for number, membership in expired:
        message = selection.read(account, number)
        assert message is not None
        if must_wait(account, message):
            outcome.more = False
            break
        expunge.remove_message(
            account, selection.SelectedMessage(message, membership.uid, membership)
        )
        outcome.count += 1
    return command_pb2.Reply(format=rules.FORMAT, chore=outcome, state=account.close())


def must_wait(account: AccountChange, message: record_pb2.MessageRecord) -> bool:
    """Return whether an expired message stays for now, because it could not be undeleted.

    A frozen account is about to be replaced by its copy, which has no expunged messages.
    """
    record = account.record
    if record.frozen_until_ms > account.context.now_ms:
        return True
    return 0 < record.quota_bytes < record.kept_bytes + message.size_bytes and any(
        expunge.resolve_undelete_window_ms(account, each.mailbox) for each in message.memberships
    )
