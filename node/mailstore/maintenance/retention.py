"""Retention rules of mailboxes, and the maintenance task that enforces them."""

from __future__ import annotations

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.maintenance import expiry, task_queue
from mailraft.node.mailstore.messages import expunge, memberships, selection
from mailraft.node.mailstore.messages.selection import SelectedMessage
from mailraft.node.mailstore.queries import queries


def set_rule(
    account: AccountChange,
    mailbox: record_pb2.MailboxRecord,
    rule: record_pb2.RetentionRule | None,
    *,
    keep_window: bool = False,
) -> None:
    """Replace the retention rule of a mailbox, and reschedule the task that enforces it.

    If `rule` is None the rule is removed; with `keep_window`, its undelete window is kept.
    """
    number = mailbox.mailbox
    if mailbox.retention_due_ms:
        due_ms = mailbox.retention_due_ms
        task_queue.remove(account.txn, due_ms, task_queue.APPLY_RETENTION, account.prefix, number)
        mailbox.retention_due_ms = 0
    if rule is not None:
        mailbox.retention.CopyFrom(rule)
        if is_expunging_rule(rule):
            _schedule(account, mailbox, account.context.now_ms)
    elif keep_window:
        mailbox.retention.ClearField("expunge_after_ms")
        mailbox.retention.ClearField("messages_max")
    else:
        mailbox.ClearField("retention")


def is_expunging_rule(rule: record_pb2.RetentionRule) -> bool:
    return bool(rule.expunge_after_ms or rule.messages_max)


def apply(
    account: AccountChange, number: int, due_ms: int, *, keep_recoverable: bool = False
) -> bool:
    """Expunge one batch of the messages that violate a mailbox's retention rule.

    Returns whether more such messages remain. The oldest messages are expunged first, at most 1,000
    per call. UIDs are assigned in order of arrival, so the oldest messages have the lowest UIDs.
    """
    mailbox = account.edit_mailbox(number)
    if mailbox is None or mailbox.retention_due_ms != due_ms:
        return False  # The mailbox was deleted, or its rule was replaced.
    rule, now_ms = mailbox.retention, account.context.now_ms
    cutoff_ms = ClockJumps.read(account.txn, now_ms).compute_cutoff_ms(rule.expunge_after_ms)
    surplus = mailbox.total_messages - rule.messages_max if rule.messages_max else 0
    rows = queries.scan_uids(account.txn, account.prefix, number, 1, rules.UINT32_MAX)
    for count, (uid, stored) in enumerate(rows):
        message = selection.read(account, int.from_bytes(stored))
        assert message is not None
        membership = memberships.find(message, number)
        assert membership is not None
        too_old = rule.expunge_after_ms and membership.saved_ms <= cutoff_ms
        if not (too_old or count < surplus):
            break
        if keep_recoverable and count >= surplus and expiry.must_wait(account, message):
            break
        if count >= account.context.step_messages:
            return True
        expunge.remove_message(account, SelectedMessage(message, uid, membership))
    _schedule(account, mailbox, now_ms + rules.RETENTION_PERIOD_MS)
    return False


def _schedule(account: AccountChange, mailbox: record_pb2.MailboxRecord, due_ms: int) -> None:
    mailbox.retention_due_ms = max(1, due_ms)  # Zero would mean that no task is scheduled.
    task_queue.enqueue(
        account.txn,
        mailbox.retention_due_ms,
        task_queue.APPLY_RETENTION,
        account.prefix,
        mailbox.mailbox,
    )
