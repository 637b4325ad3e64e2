"""Computes the sort keys of the rows of a list, in the orders of mailstore/queries/search.py."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

import numpy as np

from mailraft.node.mailstore.queries import search
from mailraft.node.mailstore.queries.filters import SearchCandidate
from mailraft.node.query_index.table import NO_DATE, Column, Mask, QueryTable, Rows, grow

_COLUMNS = {
    search.SortProperty.RECEIVED: "received",
    search.SortProperty.SENT: "sent",
    search.SortProperty.SIZE: "size",
    search.SortProperty.UID: "uid",
}
_SIGN = np.uint64(1 << 63)


class RowKeys(Protocol):
    """The keys of one order. They are unique, and change only through `prepare` and `store`."""

    @property
    def size_bytes(self) -> int: ...

    def prepare(self, rows: Rows) -> Mask:
        """Update the keys of changed rows, and return which of them need their record for that."""

    def extract(self, candidate: SearchCandidate) -> Any:
        """Return the value that `store` needs from a message's record."""

    def store(self, rows: Rows, values: Sequence[Any]) -> None:
        """Complete the keys of prepared rows with the results of `extract`."""

    def get(self, rows: Rows) -> Column:
        """Return the keys of rows as byte strings."""


def create_keys(table: QueryTable, sort: Sequence[search.SortKey], mailbox: int) -> RowKeys:
    if all(each in _COLUMNS for each, _ in sort):
        return _NumberKeys(table, sort, mailbox)
    return _TextKeys(table, sort, mailbox)


class _NumberKeys:
    """The keys of an order by times, sizes and UIDs, which are computed from the table."""

    def __init__(self, table: QueryTable, sort: Sequence[search.SortKey], mailbox: int) -> None:
        self._table, self._mailbox = table, mailbox
        self._parts = [(_COLUMNS[each], descending) for each, descending in sort]
        if len(sort) == 1 and sort[0][0] is search.SortProperty.RECEIVED:
            self._parts.append(("uid" if mailbox else "number", sort[0][1]))
        else:
            self._parts.append(("number", False))
        self._needs_uids = any(name == "uid" for name, _ in self._parts)
        # A row that has left the mailbox is found in the list by the UID that it had there.
        self._uids: Column = np.zeros(0, np.uint32)

    @property
    def size_bytes(self) -> int:
        return self._uids.nbytes

    def prepare(self, rows: Rows) -> Mask:
        if not self._needs_uids:
            return np.zeros(len(rows), bool)
        self._uids = grow(self._uids, len(self._table))
        self._uids[rows] = self._table.get_uids(rows, self._mailbox)
        return ~self._uids[rows].astype(bool)

    def extract(self, candidate: SearchCandidate) -> int:
        memberships = candidate.record.memberships
        return next((each.uid for each in memberships if each.mailbox == self._mailbox), 0)

    def store(self, rows: Rows, values: Sequence[int]) -> None:
        if self._needs_uids:
            self._uids[rows] = values

    def get(self, rows: Rows) -> Column:
        keys = np.empty((len(rows), len(self._parts)), ">u8")
        for position, (name, descending) in enumerate(self._parts):
            values = (self._uids if name == "uid" else self._table[name])[rows]
            if name == "sent":
                values = np.where(values == NO_DATE, self._table["received"][rows], values)
            keys[:, position] = values.astype(np.uint64) ^ (~_SIGN if descending else _SIGN)
        return keys.view(f"S{8 * len(self._parts)}")[:, 0]


class _TextKeys:
    """The keys of an order that includes text, which are stored for the rows that have matched."""

    def __init__(self, table: QueryTable, sort: Sequence[search.SortKey], mailbox: int) -> None:
        self._table, self._make_key = table, search.make_sort_key_function(sort, mailbox)
        self._slots: Column = np.zeros(0, np.uint32)  # The position of each row's key, or 0.
        self._keys: Column = np.zeros(1, "S1")
        self._count = 1

    @property
    def size_bytes(self) -> int:
        return self._slots.nbytes + self._keys.nbytes

    def prepare(self, rows: Rows) -> Mask:
        self._slots = grow(self._slots, len(self._table))
        return np.ones(len(rows), bool)

    def extract(self, candidate: SearchCandidate) -> bytes:
        return self._make_key(candidate)

    def store(self, rows: Rows, values: Sequence[bytes]) -> None:
        keys, new = np.array(values, np.bytes_), rows[self._slots[rows] == 0]
        self._slots[new] = np.arange(self._count, self._count + len(new))
        self._count += len(new)
        if keys.itemsize > self._keys.itemsize:
            self._keys = self._keys.astype(keys.dtype)
        self._keys = grow(self._keys, self._count)
        self._keys[self._slots[rows]] = keys

    def get(self, rows: Rows) -> Column:
        keys: Column = self._keys[self._slots[rows]]
        return keys
