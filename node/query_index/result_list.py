"""The sorted result of one query, which follows the changes of a message table.

A row that has changed is taken out of the order and tested against the table. If
that does not settle its match and its key, the caller reads its record (`decide`). When no row is
undecided, the matches are inserted again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mailraft.node.mailstore.queries.search import SortKey
from mailraft.node.mailstore.queries.thread_ids import ResolvedFilter
from mailraft.node.query_index import sort_keys, table_filter
from mailraft.node.query_index.arrays import Mask, Rows, grow
from mailraft.node.query_index.table import QueryTable
from mailraft.wire import tokens

# Computing all keys of a list this long is faster than a binary search that computes a few.
SHORT_LIST_ROWS = 2_048


class ListDefinition(NamedTuple):
    """A validated query. Equal definitions share one list."""

    mailbox: int  # The mailbox that contains all matches, or 0.
    named_mailbox: int  # The mailbox to which `deleted` and `saved` refer, or 0 for any.
    serialized_filter: bytes
    sort: tuple[SortKey, ...]
    collapse: bool
    sort_keywords: tuple[str, ...] = ()  # There is one for each sort key that tests a keyword.
    hides_deleted: bool = False  # The list belongs to an UnmarkedIndex.


class ResultList:
    """The rows that match a query. Its attributes may be read only while `is_current` holds."""

    def __init__(
        self, table: QueryTable, definition: ListDefinition, resolved: ResolvedFilter
    ) -> None:
        self.table, self.definition = table, definition
        self.filter = resolved.filter
        self.merged_threads = resolved.merged_threads
        self.conditions = sum(1 for _ in table_filter.list_conditions(self.filter))
        self.keys = sort_keys.create_keys(
            table, definition.sort, definition.mailbox, definition.sort_keywords
        )
        tests = (self.filter, *self.keys.conditions.values())
        self.depends_on_threads = any(map(table_filter.depends_on_threads, tests))
        self.order: Rows = np.zeros(0, np.int32)
        self.is_current = False
        # Each mask has an item for every row of the table.
        self.matches: Mask = np.zeros(len(table), bool)
        self.listed: Mask = np.zeros(len(table), bool)  # The row is in `order`.
        self._changed: Mask = np.zeros(len(table), bool)
        self._undecided: Mask = np.zeros(len(table), bool)
        self._removed: Mask = np.zeros(len(table), bool)  # The row waits to be inserted.
        self._changed[self._find_candidates()] = True

    @property
    def size_bytes(self) -> int:
        overhead_bytes = 2_048 + 4 * len(self.definition.serialized_filter)
        return overhead_bytes + 5 * self.matches.nbytes + self.order.nbytes + self.keys.size_bytes

    def mark_changed(self, rows: Rows) -> None:
        masks = self.matches, self.listed, self._changed, self._undecided, self._removed
        grown = (grow(each, len(self.table)) for each in masks)
        self.matches, self.listed, self._changed, self._undecided, self._removed = grown
        self._changed[rows] = True
        self.is_current = False

    def refresh(self) -> Rows:
        """Bring the list up to date, or else return the rows that must first be decided."""
        self._test_changed()
        undecided = np.flatnonzero(self._undecided)
        if not len(undecided):
            self._insert_matches()
            self.is_current = True
        return undecided

    def decide(self, rows: Sequence[int], matches: Mapping[int, Any]) -> None:
        """Record which of some undecided rows match, each with the result of `keys.extract`."""
        matching = np.array(list(matches), np.intp)
        self._undecided[np.array(rows, np.intp)] = False
        self.matches[matching] = True
        self.keys.store(matching, list(matches.values()))

    def sort(self, rows: Rows) -> Rows:
        """Return matching rows in the order of the list, with their threads collapsed if it is."""
        rows = rows[self.keys.argsort(rows)]
        if self.definition.collapse:
            _, first = np.unique(self.table["thread"][rows], return_index=True)
            rows = rows[np.sort(first)]
        return rows

    def locate(self, rows: Rows) -> Rows:
        """Return for each row the number of listed rows that sort before it."""
        order = self.order
        if not len(order):
            return np.zeros(len(rows), np.intp)
        wanted = self.keys.get(rows)
        if len(order) <= SHORT_LIST_ROWS + 16 * len(rows):
            return np.searchsorted(self.keys.get(order), wanted)
        positions = np.zeros(len(rows), np.intp)
        for bit in reversed(range(len(order).bit_length())):
            probes = np.minimum(positions + (1 << bit), len(order))
            positions = np.where(self.keys.get(order[probes - 1]) < wanted, probes, positions)
        return positions

    def _find_candidates(self) -> Rows | slice:
        # Opening a thread is frequent, and must not test the entire account.
        for each in (self.filter, *self.filter.all_of.filters):
            if each.HasField("thread_id"):
                threads = table_filter.parse_numbers(tokens.parse_thread_id, [each.thread_id])
                return self.table.find_members(threads)
        return slice(None)

    def _test_changed(self) -> None:
        table, definition = self.table, self.definition
        rows: Rows = np.flatnonzero(self._changed)
        if not len(rows):
            return
        affected = rows
        if (definition.collapse or self.depends_on_threads) and len(rows) < len(table):
            affected = table.find_members(table["thread"][rows])
        if len(outdated := affected[self.listed[affected]]):
            self.order = np.delete(self.order, self.locate(outdated))
        self.listed[outdated], self._removed[affected] = False, True
        if self.depends_on_threads:
            rows = affected
        certain, possible = table_filter.evaluate(
            self.filter, table, rows, definition.named_mailbox
        )
        possible = possible & table.is_in_mailbox(rows, definition.mailbox)
        certain = certain & possible & ~self.keys.prepare(rows)
        self.matches[rows], self._undecided[rows] = certain, possible & ~certain
        self._changed[rows] = False

    def _insert_matches(self) -> None:
        removed = np.flatnonzero(self._removed)
        if len(rows := self.sort(removed[self.matches[removed]])):
            self.order = np.insert(self.order, self.locate(rows), rows)
        self.listed[rows], self._removed[removed] = True, False
