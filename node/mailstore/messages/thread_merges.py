"""Merges threads, and removes their records once the merged thread has no messages.

The ThreadRecords of an account form a disjoint-set forest. A merge links the smaller threads to the
largest one, the survivor, and then moves their messages to it. The weight of a set at least doubles
whenever its survivor is replaced, so a path has fewer than 64 links.

Linking takes a few rows, and happens at once. Moving is limited for each log entry, because one
entry can merge many threads in many accounts, and maintenance steps move the remaining messages.
Thread keys and expunged messages keep their old thread until they are used again.

These alternatives were rejected:

- Resolving the thread of each message when it is read would slow down every listing, and the change
  log would not name the affected messages.
- Giving the moved messages new IDs and UIDs would make clients download them again, and treat them
  as new mail.
- A maximum size for threads would make the result depend on the order of arrival.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice

from mailraft.internal.v1 import record_pb2
from mailraft.internal.v1.record_pb2 import ThreadRecord
from mailraft.node.engine import keys
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries.thread_ids import scan_member_numbers

# Changing these values changes the meaning of existing log entries. One unit of work is a moved
# message, the start of a scan, or COUNTED_PER_UNIT rows of a count.
WORK_PER_ENTRY_MAX = 256
COUNTED_MAX = 256
COUNTED_PER_UNIT = 16


def find_survivor(account: AccountChange, thread: int) -> int:
    """Return the thread that receives the new messages of a possibly merged thread."""
    while thread <= account.record.highest_merged_thread:
        record = _read_record(account, thread)
        if record is None or not record.merged_into:
            break
        thread = record.merged_into
    return thread


def merge(account: AccountChange, known_sizes: Mapping[int, int]) -> int:
    """Merge threads, and return the survivor, to which the caller must add a message.

    `known_sizes` maps results of find_survivor() to an estimate of their number of messages.
    """
    weights = {each: _weigh(account, each, known_sizes[each]) for each in sorted(known_sizes)}
    survivor, *others = sorted(weights, key=lambda each: (-weights[each], each))
    account.record.highest_merged_thread = max(account.record.highest_merged_thread, *others)
    target = _edit_record(account, survivor)
    target.weight = weights[survivor]
    for thread in others:
        source = _edit_record(account, thread)
        source.merged_into = survivor
        # Exchanging two successors joins two circular lists.
        source.next_thread, target.next_thread = target.next_thread, source.next_thread
        target.weight += weights[thread]
        target.references += source.references
        source.weight = 0
        source.references = 0
        if _move_within_entry(account, thread, survivor):
            account.txn.delete(keys.thread_task(account.prefix, thread))
        else:
            target.references += 1
            _enqueue(account, thread)
    return survivor


def change_thread(account: AccountChange, message: record_pb2.MessageRecord, thread: int) -> None:
    """Set the thread in a record, and remember the first one that a client may have seen."""
    if thread != message.thread and message.created_modseq != account.modseq:
        message.original_thread = message.original_thread or message.thread
    message.thread = thread


def hold(account: AccountChange, thread: int) -> bool:
    """Keep the records of a thread for an expunged message, and return whether it has any."""
    if _read_record(account, thread) is None:
        return False
    _edit_record(account, find_survivor(account, thread)).references += 1
    return True


def release(account: AccountChange, thread: int) -> None:
    """Drop the reference of an expunged message, or of a merge that has finished."""
    _edit_record(account, find_survivor(account, thread)).references -= 1


def schedule_removal(account: AccountChange, thread: int) -> None:
    """Let a maintenance step remove the records of a thread if it has no messages by then."""
    if _read_record(account, thread) is not None:
        survivor = find_survivor(account, thread)
        if not _edit_record(account, survivor).references:
            _enqueue(account, survivor)


def run_step(account: AccountChange) -> bool:
    """Work on the queued threads of an account, and return whether more remain."""
    remaining = account.context.step_messages
    while row := next(account.txn.scan(*keys.thread_tasks(account.prefix)), None):
        if remaining <= 0:
            return True
        thread = keys.parse_thread(row[0])
        survivor = find_survivor(account, thread)
        if thread == survivor:
            done = _remove_unused_records(account, survivor, remaining)
        else:
            done = _move_messages(account, thread, survivor, remaining)
        if done == remaining:
            return True
        remaining -= done + 1
        account.txn.delete(row[0])
        if thread != survivor:
            release(account, survivor)
            schedule_removal(account, survivor)  # All messages may have been purged meanwhile.
    return False


def _weigh(account: AccountChange, thread: int, known_size: int) -> int:
    txn = account.txn
    counted = 0
    if txn.merge_work < WORK_PER_ENTRY_MAX:
        counted = len(_list_members(account, thread, COUNTED_MAX))
        txn.merge_work += 1 + counted // COUNTED_PER_UNIT
    return max(1, counted, known_size, _edit_record(account, thread).weight)


def _move_within_entry(account: AccountChange, thread: int, survivor: int) -> bool:
    """Move as many messages as the log entry still may, and return whether that was all of them."""
    limit = WORK_PER_ENTRY_MAX - account.txn.merge_work
    if limit <= 0:
        return False
    moved = _move_messages(account, thread, survivor, limit)
    account.txn.merge_work += 1 + moved
    return moved < limit


def _move_messages(account: AccountChange, thread: int, survivor: int, limit: int) -> int:
    """Move up to `limit` messages of a merged thread to its survivor, and count them."""
    txn = account.txn
    numbers = _list_members(account, thread, limit)
    for number in numbers:
        message = txn.edit(keys.message_record(account.prefix, number), record_pb2.MessageRecord)
        assert message is not None, f"thread {thread} refers to a missing message"
        txn.delete(keys.thread_member(account.prefix, thread, number))
        txn.put(keys.thread_member(account.prefix, survivor, number), b"")
        change_thread(account, message, survivor)
        account.record_thread_changed(message, thread)
        # The thread counts of the mailboxes change. Their HIGHESTMODSEQ does not, because nothing
        # changes for an IMAP client.
        for membership in message.memberships:
            if membership.mailbox not in account.deleted_mailboxes:
                account.record_updated(record_pb2.OBJECT_KIND_MAILBOX, membership.mailbox)
    return len(numbers)


def _remove_unused_records(account: AccountChange, survivor: int, limit: int) -> int:
    """Remove up to `limit` records of threads that were merged into an unused one, and count them.

    The survivor's own record goes last. In the list, each thread precedes the one that it was
    merged into, so no path is broken if the survivor gets a message between two steps.
    """
    record = _edit_record(account, survivor)
    if record.references or _list_members(account, survivor, 1):
        return 0
    for removed in range(limit):
        thread = record.next_thread
        record.next_thread = _edit_record(account, thread).next_thread
        account.txn.delete(keys.thread_record(account.prefix, thread))
        if thread == survivor:
            return removed
    return limit


def _list_members(account: AccountChange, thread: int, limit: int) -> list[int]:
    return list(islice(scan_member_numbers(account.txn, account.prefix, thread), limit))


def _enqueue(account: AccountChange, thread: int) -> None:
    account.txn.put(keys.thread_task(account.prefix, thread), b"")
    task_queue.enqueue(account.txn, task_queue.NOW, task_queue.MERGE_THREADS, account.prefix)


def _read_record(account: AccountChange, thread: int) -> ThreadRecord | None:
    return account.txn.read(keys.thread_record(account.prefix, thread), ThreadRecord)


def _edit_record(account: AccountChange, thread: int) -> ThreadRecord:
    record = account.txn.edit_or_create(keys.thread_record(account.prefix, thread), ThreadRecord)
    record.next_thread = record.next_thread or thread
    return record
