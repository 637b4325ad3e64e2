"""Keeps the table, the lists and the thread counts of one account in step with its replica."""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice

import numpy as np

from mailraft.internal.v1 import record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.mailstore.queries import changes, deleted_mailboxes, thread_ids
from mailraft.node.mailstore.queries.filters import SearchCandidate
from mailraft.node.query_index.arrays import Column, Rows
from mailraft.node.query_index.result_list import ListDefinition, ResultList
from mailraft.node.query_index.sort_keys import RowKeys, SortField
from mailraft.node.query_index.steps import Steps, run_in_thread, wait_for
from mailraft.node.query_index.table import ROW, QueryTable
from mailraft.node.query_index.threads import ThreadCounts, find_trash
from mailraft.node.search_index.history import PinnedAccount

# One update reads about this many changes and new messages. Other calls can run between updates.
UPDATE_ROWS = 4_096
# An operation on a larger table could delay the event loop, and so runs on a worker thread.
INLINE_ROWS_MAX = 8_192
LISTS_MAX = 32
_CHUNK_ROWS = 64
# Scanning this many consecutive records is faster than looking up one of them.
_SCANNED_ROWS_PER_LOOKUP = 3
_OVERHEAD_BYTES = 4_096


@dataclass(slots=True)
class TableProgress:
    """The part of an account's history that a table reflects. It is a history.HistoryMark."""

    origin: int = 0
    modseq: int = 0
    change_hash: int = 0
    scanned_end: int = 0  # The messages from this number on have not been read yet.


class AccountIndex:
    """The query index of one account. Hold `lock` while any of its generators runs."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        # The running calls by the list that they need, which must not be evicted.
        self.users: Counter[ListDefinition | None] = Counter()
        self.charged_bytes = 0  # The size with which the index counts toward the node's limit.
        self.reset(QueryTable(), TableProgress())

    def reset(self, table: QueryTable, progress: TableProgress) -> None:
        self.table, self.progress = table, progress
        self.lists: OrderedDict[ListDefinition, ResultList] = OrderedDict()
        self._counts: ThreadCounts | None = None
        self._cleared: deleted_mailboxes.ClearingMailboxes = frozenset()

    @property
    def size_bytes(self) -> int:
        lists_bytes = sum(each.size_bytes for each in self.lists.values())
        return _OVERHEAD_BYTES + self.table.size_bytes + lists_bytes

    def trim(self, max_bytes: int) -> None:
        """Drop the least recently used lists while there are too many, or they are too large."""
        for definition in [each for each in self.lists if each not in self.users]:
            if len(self.lists) <= LISTS_MAX and self.size_bytes <= max_bytes:
                return
            del self.lists[definition]

    def compute[Result](self, function: Callable[[], Result], passes: int = 1) -> Steps[Result]:
        """Call a function that may make some passes over the table, without delaying the loop."""

        def run() -> Result:
            try:
                return function()
            except BaseException:  # For example, a lack of memory may have left half of an update.
                self.reset(QueryTable(), TableProgress())
                raise

        if len(self.table) * passes <= INLINE_ROWS_MAX:
            return run()
        return (yield from wait_for(lambda: run_in_thread(run)))

    def follow_merges(self, account: PinnedAccount, thread: int) -> list[int]:
        """Return a thread and those into which it was merged in turn. The last one is current."""
        return thread_ids.follow_merges(account.view, account.prefix, thread)

    def restrict(self, records: Sequence[record_pb2.MessageRecord]) -> None:
        """Remove from the records of indexed messages whatever this index hides."""

    def open_list(self, account: PinnedAccount, definition: ListDefinition) -> Steps[ResultList]:
        """Return a list, which starts over if a thread in its filter has been merged."""
        resolved = thread_ids.resolve_filter(
            definition.serialized_filter, partial(self.follow_merges, account)
        )
        cached = self.lists.get(definition)
        if (
            cached is None
            or cached.merged_threads != resolved.merged_threads
            or cached.filter != resolved.filter
        ):
            created = yield from self.compute(lambda: ResultList(self.table, definition, resolved))
            self.lists[definition] = created
        self.lists.move_to_end(definition)
        return self.lists[definition]

    def count_threads(self, account: PinnedAccount) -> Steps[ThreadCounts]:
        """Return the thread counts of all mailboxes. The table must be up to date."""
        trash = find_trash(account)

        def count() -> ThreadCounts:
            self._counts = ThreadCounts(trash)
            self._counts.add(self.table, np.arange(len(self.table)))
            return self._counts

        if self._counts is not None and self._counts.trash == trash:
            return self._counts
        return (yield from self.compute(count))

    def update(self, account: PinnedAccount, should_pause: Callable[[], bool]) -> Steps[bool]:
        """Read the next changes and new messages, and return whether the table is up to date.

        A row can be newer than `progress`, which is harmless because it is then read again.
        """
        if not account.continues(self.progress):
            self.reset(QueryTable(), TableProgress())
            account.mark_current(self.progress)
        record, progress = account.record, replace(self.progress)
        cleared = deleted_mailboxes.find_clearing_mailboxes(account.view, account.prefix, record)
        if not cleared <= self._cleared:
            yield from self.compute(lambda: self._hide_mailboxes(cleared))
        target = record.modseq, record.next_message
        if (progress.modseq, progress.scanned_end) == target:
            return True
        entries, expunged = [], []
        for number, stored in _read_messages(account, progress):
            if stored and (message := self._decode(stored, cleared)):
                entries.append(self.table.encode(message))
            else:
                expunged.append(number)
            if should_pause():
                yield None
        is_current = (progress.modseq, progress.scanned_end) == target

        def store() -> None:
            layout = self.table.layout
            changed = self._store(np.array(entries, ROW), expunged)
            if is_current:
                self.table.compact(record.used_messages)
            if self.table.layout != layout:
                self.lists.clear()
            self._mark_changed(changed)
            self.progress = progress

        if entries or expunged:
            yield from self.compute(store)
        self.progress = progress
        return is_current

    def complete_keys(
        self,
        account: PinnedAccount,
        fields: Sequence[SortField],
        rows: Rows,
        should_pause: Callable[[], bool],
    ) -> Steps[bool]:
        """Read the next sort keys that rows lack, and return whether they now have all of them.

        The table must be up to date.
        """
        table = self.table
        row_keys = RowKeys(table, fields)

        def find_missing() -> Rows:
            missing = rows[row_keys.prepare(rows)]
            return missing[table.is_in_mailbox(missing, 0)]

        missing = yield from self.compute(find_missing)
        batch = np.sort(missing[:UPDATE_ROWS])
        values = []
        for record in _decode_records(account.view, account.prefix, table["number"][batch]):
            values.append(row_keys.extract(SearchCandidate(record)))
            if should_pause():
                yield None
        if values:
            yield from self.compute(partial(row_keys.store, batch, values))
        return len(batch) == len(missing)

    def add_messages(
        self,
        view: View,
        prefix: bytes,
        numbers: Column,
        fields: Sequence[SortField],
        should_pause: Callable[[], bool],
    ) -> Steps[None]:
        """Fill a temporary index with some messages, in ascending order, and their sort keys."""
        row_keys = RowKeys(self.table, fields)
        for start in range(0, len(numbers), UPDATE_ROWS):
            entries = []
            values = []
            for record in _decode_records(view, prefix, numbers[start : start + UPDATE_ROWS]):
                entries.append(self.table.encode(record))
                values.append(row_keys.extract(SearchCandidate(record)))
                if should_pause():
                    yield None
            rows = yield from self.compute(partial(self.table.store, np.array(entries, ROW)))
            yield from self.compute(partial(row_keys.store, rows, values))

    def _decode(
        self, stored: bytes, cleared: deleted_mailboxes.ClearingMailboxes
    ) -> record_pb2.MessageRecord | None:
        """Decode a message record, or return None if it does not belong in the table."""
        return deleted_mailboxes.decode_visible_message(stored, cleared)

    def _store(self, entries: Column, expunged: list[int]) -> Rows:
        table, counts = self.table, self._counts
        gone = table.find_rows(expunged)
        merged = table.find_previous_threads(entries)
        threads = np.concatenate([entries["thread"], table["thread"][gone], merged])
        if counts is not None:
            counts.add(table, table.find_members(threads), -1)
        table["label"][gone] = 0
        stored = table.store(entries)
        if counts is not None:
            counts.add(table, table.find_members(threads))
        if len(merged):  # The rest of a partly moved thread may need a row of its own in a list.
            stored = np.concatenate([stored, table.find_members(merged)])
        return np.concatenate([stored, gone])

    def _hide_mailboxes(self, cleared: deleted_mailboxes.ClearingMailboxes) -> None:
        """Hide the messages of deleted mailboxes, which the change log reports only later."""
        self._mark_changed(self.table.remove_mailboxes(cleared))
        self._cleared, self._counts = cleared, None

    def _mark_changed(self, rows: Rows) -> None:
        for each in self.lists.values():
            each.mark_changed(rows)


def read_stored_records(view: View, prefix: bytes, numbers: Sequence[int]) -> list[bytes]:
    """Return the serialized records of existing messages, given in ascending order."""
    wanted = keys.message_records(prefix, map(keys.U64.pack, numbers))
    if numbers and numbers[-1] - numbers[0] < _SCANNED_ROWS_PER_LOOKUP * (len(numbers) - 1):
        scanned = dict(view.scan(wanted[0], wanted[-1] + b"\0"))
        return [scanned[each] for each in wanted]
    stored = [each for each in view.get_many(wanted) if each is not None]
    assert len(stored) == len(numbers), "the query index lists a missing message"
    return stored


def _decode_records(
    view: View, prefix: bytes, numbers: Column
) -> Iterator[record_pb2.MessageRecord]:
    for start in range(0, len(numbers), _CHUNK_ROWS):
        stored = read_stored_records(view, prefix, numbers[start : start + _CHUNK_ROWS].tolist())
        yield from map(record_pb2.MessageRecord.FromString, stored)


def _read_messages(
    account: PinnedAccount, progress: TableProgress
) -> Iterator[tuple[int, bytes | None]]:
    """Yield the numbers and records of changed and then of new messages, and advance `progress`."""
    view, prefix = account.view, account.prefix
    for number in _read_changed_numbers(account, progress):
        yield number, view.get(keys.message_record(prefix, number))
    end, remaining = account.record.next_message, UPDATE_ROWS
    while remaining and progress.scanned_end < end:
        bounds = keys.message_record(prefix, progress.scanned_end), keys.message_record(prefix, end)
        count = min(remaining, _CHUNK_ROWS)
        rows = islice(view.scan(*bounds), count)
        chunk = [(keys.parse_message_number(key), stored) for key, stored in rows]
        del rows  # No iterator of the store may stay open while the caller pauses.
        yield from chunk
        remaining -= count
        progress.scanned_end = chunk[-1][0] + 1 if len(chunk) == count else end


def _read_changed_numbers(account: PinnedAccount, progress: TableProgress) -> list[int]:
    numbers: set[int] = set()
    since, scanned = changes.ChangePosition(progress.modseq), 0
    records = changes.scan_records(account.view, account.prefix, since, account.record.modseq)
    for modseq, record in records:
        numbers.update(
            each.number
            for each in record.changes
            if each.object == record_pb2.OBJECT_KIND_MESSAGE and each.number < progress.scanned_end
        )
        progress.modseq, scanned = modseq, scanned + len(record.changes)
        if scanned >= UPDATE_ROWS:
            break
    progress.change_hash = account.hash_change(progress.modseq)
    return sorted(numbers)
