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
from mailraft.node.mailstore.queries import changes
from mailraft.node.query_index.result_list import ResultList
from mailraft.node.query_index.steps import Steps
from mailraft.node.query_index.table import Column, Rows
from mailraft.node.search_index.history import PinnedAccount

# After this many changes to an account, it is cheaper to read the list again.
SCANNED_CHANGES_MAX = 50_000


@dataclass(slots=True)
class ChangedMessages:
    """What the change log records about the messages of an account since a state."""

    has_departures: bool  # A message may have left the listed mailbox.
    # Whether each changed message existed at that state, by its number.
    existed: dict[int, bool] = field(default_factory=dict)
    threads: set[int] = field(default_factory=set)  # The threads that gained or lost a message.


def read_changed_messages(
    account: PinnedAccount, since: int, mailbox: int, should_pause: Callable[[], bool]
) -> Steps[ChangedMessages]:
    """Read the changes after the MODSEQ `since` from a pinned view, or raise STATE_TOO_OLD."""
    view, prefix, last = account.view, account.prefix, account.record.modseq
    if account.record.doomed_mailboxes and since < last:
        # Its messages are hidden already, but the change log does not name all of them yet.
        raise changes.state_too_old_error(
            "a deleted mailbox is still being emptied; call QueryMessages instead"
        )
    departures = view.scan(
        keys.vanished_record(prefix, mailbox, since + 1),
        keys.vanished_record(prefix, mailbox, last + 1),
    )
    found, scanned = ChangedMessages(not mailbox or next(departures, None) is not None), 0
    for _, record in changes.scan_records(view, prefix, changes.ChangePosition(since), last):
        scanned += len(record.changes)
        if scanned > SCANNED_CHANGES_MAX:
            raise changes.state_too_old_error(
                "the account has changed too much since that state; call QueryMessages instead"
            )
        for each in record.changes:
            if each.object == record_pb2.OBJECT_KIND_MESSAGE:
                found.existed.setdefault(each.number, each.change != record_pb2.CHANGE_KIND_CREATED)
                found.threads.update((each.thread, each.previous_thread))
        if should_pause():
            yield None
    return found


def compare(results: ResultList, changed: ChangedMessages) -> tuple[Column, Rows]:
    """Return the numbers of the removed messages, and the positions of the added rows."""
    table, definition = results.table, results.definition
    rows = table.find_rows(list(changed.existed))
    removed = np.array([number for number, was in changed.existed.items() if was], np.int64)
    if not changed.has_departures:
        members = rows[table.is_in_mailbox(rows, definition.mailbox)]
        removed = np.intersect1d(removed, table["number"][members])
    # An ID in the filter may have come to stand for a thread whose own messages have not changed.
    has_merged = not changed.threads.isdisjoint(results.merged_threads)
    threads = changed.threads | results.merged_threads if has_merged else changed.threads
    if definition.collapse or results.depends_on_threads or has_merged:
        related = table.find_members([*threads, *table["thread"][rows].tolist()])
        rows, unchanged = related, related[~np.isin(related, rows)]
        if results.depends_on_threads or has_merged:
            previous = unchanged[table.is_in_mailbox(unchanged, definition.mailbox)]
        else:  # The row of a thread was a changed message, or else its first unchanged match.
            previous = results.sort(unchanged[results.matches[unchanged]])
        removed = np.concatenate([removed, table["number"][previous]])
    return np.sort(removed), np.sort(results.locate(rows[results.listed[rows]]))
