"""The query index of a delegate who can read only some mailboxes of an account.

Its table holds nothing from the other mailboxes, so no list, count or filter can reveal them. The
stored threads are not used either: their IDs name hidden messages, and a hidden message can link
two readable ones. Here, a thread is a set of readable messages that their thread keys connect, and
it has the lowest of their numbers. All replicas therefore agree on it without storing it.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.messages.threads import compute_keys
from mailraft.node.mailstore.queries.deleted_mailboxes import ClearingMailboxes
from mailraft.node.query_index.account_index import AccountIndex, TableProgress
from mailraft.node.query_index.arrays import Column, Rows
from mailraft.node.query_index.table import NUMBER_MAX, QueryTable
from mailraft.node.search_index.history import PinnedAccount
from mailraft.v1.message_pb2 import Derived

_LINK = np.dtype([("number", "<i8"), ("key", "<u8")])  # One thread key of one message.


class PartialIndex(AccountIndex):
    """The query index of some mailboxes of one account."""

    def __init__(self, mailboxes: frozenset[int]) -> None:
        self.mailboxes = mailboxes
        super().__init__()

    def reset(self, table: QueryTable, progress: TableProgress) -> None:
        super().reset(table, progress)
        self._links: Column = np.zeros(0, _LINK)
        self._decoded_keys: dict[int, list[int]] = {}  # The running update has read these.

    @property
    def size_bytes(self) -> int:
        return super().size_bytes + self._links.nbytes

    def follow_merges(self, account: PinnedAccount, thread: int) -> list[int]:
        """Return a thread and, if its first message now belongs to another thread, that one."""
        rows = self.table.find_rows([thread] if thread <= NUMBER_MAX else [])
        current = self.table["thread"][rows[self.table.is_in_mailbox(rows, 0)]]
        return [thread, *current[current != thread].tolist()]

    def restrict(self, records: Sequence[record_pb2.MessageRecord]) -> None:
        """Give the records of indexed messages the memberships and threads of this index."""
        rows = self.table.find_rows([each.message for each in records])
        for record, thread in zip(records, self.table["thread"][rows].tolist(), strict=True):
            self._drop_hidden_memberships(record)
            record.thread = thread
            record.ClearField("original_thread")

    def find_threads(self, thread_keys: Sequence[int] | Column) -> Column:
        """Return the threads of the messages that have any of some thread keys."""
        is_linked = np.isin(self._links["key"], np.asarray(thread_keys, np.uint64))
        rows = self.table.find_rows(self._links["number"][is_linked])
        return np.unique(self.table["thread"][rows])

    def compute_threads(self, numbers: Column) -> Column:
        """Return the threads that some messages, in ascending order, would form on their own."""
        links = self._links[np.isin(self._links["number"], numbers)]
        links = links[np.argsort(links["key"], kind="stable")]
        positions = np.searchsorted(numbers, links["number"])
        shares_key = links["key"][1:] == links["key"][:-1]
        roots = _find_roots(len(numbers), positions[:-1][shares_key], positions[1:][shares_key])
        return numbers[roots]

    def _decode(self, stored: bytes, cleared: ClearingMailboxes) -> record_pb2.MessageRecord | None:
        record = super()._decode(stored, cleared)
        if record is None:
            return None
        self._drop_hidden_memberships(record)
        if not record.memberships:
            return None
        self._decoded_keys[record.message] = list_thread_keys(record)
        return record

    def _store(self, entries: Column, expunged: list[int]) -> Rows:
        """Store changed messages, and compute every thread again that they leave or join."""
        table = self.table
        gone = table["number"][table.find_rows(expunged)]
        changed = np.concatenate([entries["number"], gone])
        if not len(changed):
            return np.zeros(0, np.intp)
        added = self._take_links(entries["number"].tolist())
        left = table["thread"][table.find_rows(changed)]
        members = table.find_members(np.concatenate([left, self.find_threads(added["key"])]))
        is_unchanged = np.isin(table["number"][members], changed, invert=True)
        unchanged = members[is_unchanged & table.is_in_mailbox(members, 0)]
        kept = self._links[np.isin(self._links["number"], changed, invert=True)]
        self._links = np.concatenate([kept, added])

        affected = np.concatenate([entries, table.rows[unchanged]])
        affected = affected[np.argsort(affected["number"])]
        threads = self.compute_threads(affected["number"])
        is_outdated = (affected["thread"] != threads) | np.isin(affected["number"], changed)
        affected["thread"] = threads
        return super()._store(affected[is_outdated], expunged)

    def _take_links(self, numbers: list[int]) -> Column:
        links = [(number, key) for number in numbers for key in self._decoded_keys[number]]
        self._decoded_keys.clear()
        return np.array(links, _LINK)

    def _drop_hidden_memberships(self, record: record_pb2.MessageRecord) -> None:
        memberships = record.memberships
        for position in reversed(range(len(memberships))):
            if memberships[position].mailbox not in self.mailboxes:
                del memberships[position]


def list_thread_keys(record: record_pb2.MessageRecord) -> list[int]:
    """Return the thread keys in a message's header, or else a key that its duplicates share.

    The stored keys can include the thread reference of a rename, a restore or an import, which also
    connects the messages that only hidden mail has linked.
    """
    header_keys = compute_keys(Derived.FromString(record.derived))
    return header_keys or [record.original_message or record.message]


def _find_roots(count: int, sources: Rows, targets: Rows) -> Rows:
    """Return for each vertex of an undirected graph the lowest vertex that is connected to it."""
    roots: Rows = np.arange(count)
    while not np.array_equal(roots[sources], roots[targets]):
        higher = np.maximum(roots[sources], roots[targets])
        lower = np.minimum(roots[sources], roots[targets])
        np.minimum.at(roots, higher, lower)
        while not np.array_equal(roots[roots], roots):
            roots = roots[roots]
    return roots
