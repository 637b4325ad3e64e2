"""Sorts the rows of a table, for QueryMessages, SearchMessages and IMAP SORT.

An order is a sequence of fields, each of which gives a row an integer. The orders of the API agree
with the positions that mailstore/queries/search.py puts into page tokens.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from mailraft.node.mailstore.queries import search
from mailraft.node.mailstore.queries.filters import SearchCandidate
from mailraft.node.query_index import table_filter
from mailraft.node.query_index.arrays import Column, Mask, Rows, grow
from mailraft.node.query_index.table import NO_DATE, QueryTable
from mailraft.v1 import message_pb2
from mailraft.v1.search_pb2 import MessageFilter
from mailraft.wire import imap_sort

# The fields of the API have names in lower case, and those of IMAP have the names of its criteria.
_TEXT_KEYS: Mapping[str, Callable[[message_pb2.Envelope], bytes]] = {
    **{each.name.lower(): make_key for each, make_key in search.TEXT_KEYS.items()},
    **imap_sort.TEXT_KEYS,
}
_TIMES_IN_SECONDS = {"ARRIVAL": "received", "DATE": "sent"}
_SIGN = np.uint64(1 << 63)


class SortField(NamedTuple):
    """One part of an order."""

    name: str
    descending: bool = False
    prefix_bytes: int = 0  # Only this much of a text is compared, or with 0, its entire key.
    keyword: str = ""


def create_keys(
    table: QueryTable, sort: Sequence[search.SortKey], mailbox: int, keywords: Sequence[str] = ()
) -> RowKeys:
    """Return the keys of an order of the API, which are unique."""
    prefix_bytes = search.SORT_TEXT_MAX_BYTES // len(sort) if len(sort) > 1 else 0
    remaining_keywords = iter(keywords)
    fields = []
    for each, descending in sort:
        keyword = next(remaining_keywords) if each in search.KEYWORD_SORTS else ""
        fields.append(SortField(each.name.lower(), descending, prefix_bytes, keyword))
    if len(fields) == 1 and fields[0].name == "received":
        fields.append(SortField("uid" if mailbox else "number", fields[0].descending))
    else:
        fields.append(SortField("number"))
    return RowKeys(table, fields, mailbox)


class RowKeys:
    """The keys of one order. Two rows change their order only through `prepare` and `store`."""

    def __init__(self, table: QueryTable, fields: Sequence[SortField], mailbox: int = 0) -> None:
        self._table = table
        self._fields = fields
        self._mailbox = mailbox
        names = {each.name for each in fields}
        self._texts = sorted(names.intersection(_TEXT_KEYS))
        self._needs_uids = "uid" in names
        # A row that has left the mailbox is found in the list by the UID that it had there.
        self._uids: Column = np.zeros(0, np.uint32)
        self.conditions = {each: _build_condition(each) for each in fields if each.keyword}
        # Likewise, a changed row is found by the results that its previous keywords gave.
        self._results: dict[SortField, Mask] = {each: np.zeros(0, bool) for each in self.conditions}

    @property
    def size_bytes(self) -> int:
        return self._uids.nbytes + sum(each.nbytes for each in self._results.values())

    def prepare(self, rows: Rows) -> Mask:
        """Update the keys of changed rows, and return which of them need their record for that."""
        needs_record = np.zeros(len(rows), bool)
        for name in self._texts:
            needs_record |= self._table.open_text(name).is_missing(rows)
        if self._needs_uids:
            self._uids = grow(self._uids, len(self._table))
            self._uids[rows] = self._table.get_uids(rows, self._mailbox)
            needs_record |= self._uids[rows] == 0
        for field, condition in self.conditions.items():
            matches, _ = table_filter.evaluate(condition, self._table, rows, 0)
            self._results[field] = grow(self._results[field], len(self._table))
            self._results[field][rows] = matches
        return needs_record

    def extract(self, candidate: SearchCandidate) -> tuple[Any, ...]:
        """Return the values that `store` needs from a message's record."""
        texts = [_TEXT_KEYS[name](candidate.derived.envelope) for name in self._texts]
        memberships = candidate.record.memberships if self._needs_uids else ()
        uid = next((each.uid for each in memberships if each.mailbox == self._mailbox), 0)
        return *texts, uid

    def store(self, rows: Rows, values: Sequence[tuple[Any, ...]]) -> None:
        """Complete the keys of prepared rows with the results of `extract`."""
        for position, name in enumerate(self._texts):
            column = self._table.open_text(name)
            # Other lists find a row by the key that it has, even if a new parser gives another.
            missing = np.flatnonzero(column.is_missing(rows))
            column.store(rows[missing], [values[each][position] for each in missing.tolist()])
        if self._needs_uids:
            self._uids[rows] = [each[-1] for each in values]

    def argsort(self, rows: Rows, given: Mapping[str, Column] | None = None) -> Rows:
        """Return the permutation that sorts rows, and that keeps the order of ties.

        `given` has the values of the rows for fields that the table lacks.
        """
        permutation: Rows = np.lexsort(self._read_fields(rows, given or {})[::-1])
        return permutation

    def get(self, rows: Rows) -> Column:
        """Return the keys of rows as byte strings, which are valid until the table changes."""
        keys = np.empty((len(rows), len(self._fields)), ">u8")
        for position, values in enumerate(self._read_fields(rows, {})):
            keys[:, position] = values.astype(np.uint64) ^ _SIGN
        return keys.view(f"S{8 * len(self._fields)}")[:, 0]

    def _read_fields(self, rows: Rows, given: Mapping[str, Column]) -> list[Column]:
        columns = []
        for field in self._fields:
            values = given[field.name] if field.name in given else self._read_field(rows, field)
            columns.append(~values if field.descending else values)
        return columns

    def _read_field(self, rows: Rows, field: SortField) -> Column:
        name = field.name
        if field.keyword:
            return self._results[field][rows].astype(np.int64)
        if name in _TEXT_KEYS:
            return self._table.open_text(name).rank(rows, field.prefix_bytes)
        if name in _TIMES_IN_SECONDS:
            return self._read_field(rows, SortField(_TIMES_IN_SECONDS[name])) // 1000
        values: Column = (self._uids if name == "uid" else self._table[name])[rows]
        if name == "sent":
            return np.where(values == NO_DATE, self._table["received"][rows], values)
        return values


def _build_condition(field: SortField) -> MessageFilter:
    condition = MessageFilter()
    setattr(condition, field.name, field.keyword)
    return condition
