"""Remembers the names and properties of deleted mailboxes during their undelete window.

Expunged messages refer to their former mailboxes by number. The tombstone of a mailbox tells an
administrator's tool which number a name had, and how to create that mailbox again.
"""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.messages import expunge


def store(account: AccountChange, mailbox: record_pb2.MailboxRecord) -> None:
    """Store the tombstone of a mailbox that is about to be deleted, and schedule its removal."""
    window_ms = expunge.resolve_undelete_window_ms(account, mailbox.mailbox)
    if not window_ms:
        return
    now_ms = account.context.now_ms
    tombstone = record_pb2.MailboxTombstone(
        format=rules.FORMAT,
        mailbox=mailbox,
        parent_path=_read_path(account, mailbox.parent),
        deleted_ms=now_ms,
        expires_ms=min(now_ms + window_ms, rules.LATEST_MS),
        modseq=account.modseq,
    )
    txn, prefix, number = account.txn, account.prefix, mailbox.mailbox
    txn.put(keys.mailbox_tombstone(prefix, number), tombstone)
    task_queue.enqueue(txn, tombstone.expires_ms, task_queue.PURGE_MAILBOX, prefix, number)


def purge(account: AccountChange, task: command_pb2.DoChore) -> bool:
    """Remove an expired tombstone. Returns False, because the task needs no further step."""
    key = keys.mailbox_tombstone(account.prefix, task.number)
    tombstone = account.txn.read(key, record_pb2.MailboxTombstone)
    if tombstone is None:
        return False
    jumps = ClockJumps.read(account.txn, account.context.now_ms)
    # Unless a jump has postponed it, such a task is from an earlier account of the same name.
    if tombstone.expires_ms != task.due_ms and not jumps.intervals:
        return False
    end_ms = compute_end_ms(tombstone, jumps)
    if end_ms <= jumps.now_ms:
        account.txn.delete(key)
    else:
        task_queue.enqueue(account.txn, end_ms, task.kind, account.prefix, task.number)
    return False


def compute_end_ms(tombstone: record_pb2.MailboxTombstone, jumps: ClockJumps) -> int:
    """Return the time at which the undelete window of a deleted mailbox ends."""
    return jumps.compute_end_ms(tombstone.deleted_ms, tombstone.expires_ms - tombstone.deleted_ms)


def scan(view: View, prefix: bytes, after: int) -> Iterator[record_pb2.MailboxTombstone]:
    """Yield an account's tombstones, expired or not, whose mailbox number is above `after`."""
    start = keys.mailbox_tombstone(prefix, after)
    for _, value in view.scan(start + b"\0", keys.prefix_end(start[:-4])):
        yield record_pb2.MailboxTombstone.FromString(value)


def _read_path(account: AccountChange, number: int) -> list[str]:
    names = []
    while number:
        key = keys.mailbox_record(account.prefix, number)
        mailbox = account.txn.read(key, record_pb2.MailboxRecord)
        assert mailbox is not None, "a mailbox refers to a missing parent"
        names.append(mailbox.name)
        number = mailbox.parent
    return names[::-1]
