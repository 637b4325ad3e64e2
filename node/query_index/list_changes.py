"""Computes how a list has changed since an earlier state (RFC 8620 section 5.6).

Only the change log and the current list are needed, so any replica can answer. Every row that may
have changed is removed, and is added again if it is in the list now.

`upToId` is not offered, because it applies only to lists without a mailbox or any other mutable
condition. An order that a new parser has changed is not reported.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import changes, marked_messages
from mailraft.node.mailstore.rights.visible_changes import VisibleChanges
from mailraft.node.query_index import table_filter
from mailraft.node.query_index.arrays import Column, Rows
from mailraft.node.query_index.partial_index import PartialIndex, list_thread_keys
from mailraft.node.query_index.result_list import ListDefinition, ResultList
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.threads import find_live_members, find_trash
from mailraft.node.search_index.history import PinnedAccount
from mailraft.v1 import common_pb2

# After this many changes to an account, it is cheaper to read the list again.
SCANNED_CHANGES_MAX = 50_000


@dataclass(slots=True)
class ChangedMessages:
    """What the change log records about the messages of an account since a state."""

    has_departures: bool  # A message may have left the listed mailbox.
    # Whether each changed message existed at that state, by its number.
    existed: dict[int, bool] = field(default_factory=dict)
    threads: set[int] = field(default_factory=set)  # The threads that gained or lost a message.
    # The thread at that state of each message that was expunged or merged since.
    former_threads: dict[int, int] = field(default_factory=dict)
    # If the role TRASH may have moved, the mailboxes that may have gained or lost it.
    trash_candidates: set[int] = field(default_factory=set)
    # For a delegate of single mailboxes, the thread keys of the messages that have left them.
    departed_keys: list[int] = field(default_factory=list)


def read_changed_messages(
    account: PinnedAccount,
    since: int,
    results: ResultList,
    visible: VisibleChanges | None,
    should_pause: Callable[[], bool],
) -> Steps[ChangedMessages]:
    """Read the changes after the MODSEQ `since` from a pinned view, or raise STATE_TOO_OLD."""
    view, prefix, last = account.view, account.prefix, account.record.modseq
    # Deleting a mailbox that a delegate can read changes its rights, which ends its lists anyway.
    if account.record.doomed_mailboxes and since < last and visible is None:
        # Its messages are hidden already, but the change log does not name all of them yet.
        raise changes.state_too_old_error(
            "a deleted mailbox is still being emptied; call QueryMessages instead"
        )
    found = ChangedMessages(_may_have_departures(account, since, results.definition))
    scanned = 0
    needs_keys = results.definition.collapse or _filters_by_thread(results)
    mailboxes = set()
    for modseq, row in changes.scan_records(view, prefix, changes.ChangePosition(since), last):
        scanned += len(row.changes)
        if scanned > SCANNED_CHANGES_MAX:
            raise changes.state_too_old_error(
                "the account has changed too much since that state; call QueryMessages instead"
            )
        logged = _list_logged(row, results.definition)
        shown = logged if visible is None else visible.translate(modseq, row)
        for stored, each in zip(logged, shown, strict=True):
            if each is None:
                continue
            if each.object == record_pb2.OBJECT_KIND_MAILBOX:
                mailboxes.add(each.number)
            elif each.object == record_pb2.OBJECT_KIND_MESSAGE:
                existed = stored.change != record_pb2.CHANGE_KIND_CREATED
                found.existed.setdefault(each.number, existed)
                found.threads.update((each.thread, each.previous_thread))
                if former := each.previous_thread or each.thread:
                    found.former_threads.setdefault(each.number, former)
                if visible and needs_keys and each.change == record_pb2.CHANGE_KIND_DESTROYED:
                    found.departed_keys += list_thread_keys(visible.read_departed(each.number))
        if should_pause():
            yield None
    if results.definition.collapse:
        found.trash_candidates = _find_trash_candidates(account, since, mailboxes, visible)
    return found


def compare(results: ResultList, changed: ChangedMessages) -> tuple[Column, Rows]:
    """Return the numbers of the removed messages, and the positions of the added rows."""
    table, definition = results.table, results.definition
    rows = table.find_rows(list(changed.existed))
    removed = _list_removed(results, changed, rows)
    # An ID in the filter may have come to stand for a thread whose own messages have not changed.
    has_merged = not changed.threads.isdisjoint(results.merged_threads)
    threads = changed.threads | results.merged_threads if has_merged else changed.threads
    threads = threads | _find_trash_threads(results, changed)
    if definition.collapse or results.depends_on_threads or has_merged:
        related = table.find_members([*threads, *table["thread"][rows].tolist()])
        rows, unchanged = related, related[~np.isin(related, rows)]
        if results.depends_on_threads or has_merged:
            previous = unchanged[table.is_in_mailbox(unchanged, definition.mailbox)]
        else:  # The row of a thread was a changed message, or else its first unchanged match.
            previous = results.sort(unchanged[results.matches[unchanged]])
        removed = np.concatenate([removed, table["number"][previous]])
    return np.sort(removed), np.sort(results.locate(rows[results.listed[rows]]))


def list_former_threads(
    results: ResultList, changed: ChangedMessages, numbers: Column
) -> list[int]:
    """Return the thread that each of the removed messages had at the earlier state."""
    table = results.table
    rows = table.find_rows(numbers)
    threads = dict(zip(table["number"][rows].tolist(), table["thread"][rows].tolist(), strict=True))
    threads.update(changed.former_threads)
    if not threads.keys() >= set(numbers.tolist()):  # One was marked before feature level 6.
        raise changes.state_too_old_error("that state is too old; call QueryMessages instead")
    return [threads[each] for each in numbers.tolist()]


def compare_partial(
    index: PartialIndex, results: ResultList, changed: ChangedMessages
) -> tuple[Column, Rows]:
    """Return the same as compare() for a list whose threads can also have been divided."""
    table = results.table
    rows = table.find_rows(list(changed.existed))
    rows = rows[table.is_in_mailbox(rows, 0)]
    removed = _list_removed(results, changed, rows)
    if results.definition.collapse or _filters_by_thread(results):
        threads = _find_trash_threads(results, changed)
        threads.update(table["thread"][rows].tolist())
        threads.update(index.find_threads(changed.departed_keys).tolist())
        related = find_live_members(table, list(threads))
        unchanged = related[~np.isin(related, rows)]
        rows = related
        if _filters_by_thread(results):
            previous = unchanged[table.is_in_mailbox(unchanged, results.definition.mailbox)]
        else:
            previous = _find_first_matches(index, results, unchanged)
        removed = np.concatenate([removed, table["number"][previous]])
    return np.sort(removed), np.sort(results.locate(rows[results.listed[rows]]))


def _list_removed(results: ResultList, changed: ChangedMessages, rows: Rows) -> Column:
    """Return the numbers of those changed messages that may have been in the list."""
    removed = np.array([number for number, was in changed.existed.items() if was], np.int64)
    if changed.has_departures:
        return removed
    members = rows[results.table.is_in_mailbox(rows, results.definition.mailbox)]
    return np.intersect1d(removed, results.table["number"][members])


def _find_first_matches(index: PartialIndex, results: ResultList, unchanged: Rows) -> Rows:
    """Return the first match of each thread that unchanged messages form on their own.

    Each earlier thread consisted of such parts and of changed messages, so its row is among them.
    """
    is_match = results.matches[unchanged]
    parts = index.compute_threads(results.table["number"][unchanged])[is_match]
    matches = unchanged[is_match]
    order = results.keys.argsort(matches)
    _, first = np.unique(parts[order], return_index=True)
    return matches[order[first]]


def _filters_by_thread(results: ResultList) -> bool:
    conditions = table_filter.list_conditions(results.filter)
    return results.depends_on_threads or "thread_id" in conditions


def _may_have_departures(account: PinnedAccount, since: int, definition: ListDefinition) -> bool:
    mailbox = definition.mailbox
    if not mailbox:
        return True
    if definition.hides_deleted and _read_mailbox(account, mailbox).deleted_messages:
        return True  # The Deleted flag leaves no record of a vanished UID.
    start = keys.vanished_record(account.prefix, mailbox, since + 1)
    end = keys.vanished_record(account.prefix, mailbox, account.record.modseq + 1)
    return next(account.view.scan(start, end), None) is not None


def _list_logged(
    record: record_pb2.ChangeRecord, definition: ListDefinition
) -> list[record_pb2.ObjectChange]:
    if definition.hides_deleted:
        return list(filter(None, map(marked_messages.translate_change, record.changes)))
    return record.changes[:]


def _read_mailbox(account: PinnedAccount, number: int) -> record_pb2.MailboxRecord:
    """Return the record of a mailbox, which is empty if the mailbox does not exist."""
    stored = account.view.get(keys.mailbox_record(account.prefix, number))
    return record_pb2.MailboxRecord.FromString(stored or b"")


def _find_trash_candidates(
    account: PinnedAccount, since: int, mailboxes: set[int], visible: VisibleChanges | None
) -> set[int]:
    """Return those of the changed mailboxes that may have gained or lost the role TRASH."""
    candidates = set()
    for number in mailboxes:
        record = _read_mailbox(account, number)
        if record.object_modseq > since and record.role != common_pb2.MAILBOX_ROLE_INBOX:
            candidates.add(number)
    trash = find_trash(account)
    is_known = bool(trash) and (visible is None or trash in visible.readable)
    return set() if is_known and trash not in candidates else candidates


def _find_trash_threads(results: ResultList, changed: ChangedMessages) -> set[int]:
    """Return the threads whose summaries may have changed with the role TRASH."""
    candidates = changed.trash_candidates
    if not candidates:
        return set()
    table = results.table
    rows = np.arange(len(table))
    is_candidate = table.map_labels(rows, lambda each: not candidates.isdisjoint(each.mailboxes))
    members = find_live_members(table, table["thread"][is_candidate])
    # A summary includes the matches wherever they are.
    return set(table["thread"][members[~results.matches[members]]].tolist())
