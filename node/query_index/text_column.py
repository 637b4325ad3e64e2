"""The distinct sort keys of one text property, such as the subject, and the key of each row.

The keys are kept in order, so a list compares their ranks instead of their bytes. New keys change
the ranks, but never the order of two rows. A row gets its key when a list first needs it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from mailraft.node.query_index.arrays import Column, Mask, Rows, grow

_COMPARED_KEYS = 65_536  # This limits the memory for comparing the prefixes of keys.


class TextColumn:
    """A dictionary-encoded column. Keys have codes from 1 on, and a row without a key has 0."""

    def __init__(self) -> None:
        self.codes: Column = np.zeros(0, np.uint32)  # The table keeps an item here for each row.
        self._text = bytearray()  # The keys in the order of their codes.
        self._ends: Column = np.zeros(1, np.int64)  # The end of each code's key in the text.
        self._order: Column = np.zeros(0, np.uint32)  # The codes in the order of their keys.
        # For a length of prefix, whether each key in the order ties with the key before it.
        self._ties: dict[int, Mask] = {}
        self._ranks: dict[int, Column] = {}  # For a length of prefix, the rank of each code.

    @classmethod
    def from_buffers(cls, buffers: Sequence[Column]) -> TextColumn:
        """Return the column for a result of `to_buffers`."""
        codes, text, ends, order = buffers
        column = cls()
        column.codes = codes.view(np.uint32)
        column._text = bytearray(text.data)
        column._ends = ends.view(np.int64)
        column._order = order.view(np.uint32)
        return column

    def to_buffers(self) -> list[Column]:
        """Return the contents as arrays of bytes. No key can be stored while they are in use."""
        arrays = self.codes, self._view_text(), self._ends, self._order
        return [each.view(np.uint8) for each in arrays]

    @property
    def size_bytes(self) -> int:
        arrays = self.codes, self._ends, self._order, *self._ties.values(), *self._ranks.values()
        return len(self._text) + sum(each.nbytes for each in arrays)

    def is_missing(self, rows: Rows) -> Mask:
        """Return for each row whether it has no key yet."""
        return ~self.codes[rows].astype(bool)

    def store(self, rows: Rows, keys: Sequence[bytes]) -> None:
        """Give each row its key."""
        text = self._text
        ends = self._ends.data  # Single items are read much faster from a memoryview.
        order = self._order.data

        def read_key(code: int) -> bytearray:
            return text[ends[code - 1] : ends[code]]

        codes: dict[bytes, int] = {}
        added: dict[bytes, int] = {}
        position = 0
        for key in sorted(set(keys)):
            position = bisect_left(order, bytearray(key), position, key=read_key)
            if position < len(order) and read_key(order[position]) == key:
                codes[key] = order[position]
            else:
                added[key] = position
                codes[key] = len(order) + len(added)
        if added:
            self._insert(list(added), np.array(list(added.values())))
        self.codes[rows] = [codes[each] for each in keys]

    def rank(self, rows: Rows, prefix_bytes: int = 0) -> Column:
        """Return numbers that compare like the keys of rows, or like their first `prefix_bytes`."""
        if prefix_bytes not in self._ranks:
            self._ranks[prefix_bytes] = self._compute_ranks(prefix_bytes)
        ranks: Column = self._ranks[prefix_bytes][self.codes[rows]]
        return ranks

    def select(self, rows: Rows) -> TextColumn:
        """Return a column of only some rows, which retains nothing of the keys of other rows."""
        codes = self.codes[rows]
        is_used = np.zeros(1 + len(self._order), bool)
        is_used[codes] = True
        is_used[0] = True
        new_codes = np.cumsum(is_used, dtype=np.uint32) - np.uint32(1)
        lengths = np.diff(self._ends[: len(is_used)], prepend=0)
        column = TextColumn()
        column.codes = new_codes[codes]
        column._text = bytearray(self._view_text()[np.repeat(is_used, lengths)].data)
        column._ends = np.cumsum(lengths[is_used])
        column._order = new_codes[self._order[is_used[self._order]]]
        return column

    def _view_text(self) -> Column:
        return np.frombuffer(self._text, np.uint8)

    def _insert(self, keys: list[bytes], positions: Rows) -> None:
        """Add new keys, which are sorted, before the given positions of the order."""
        first = 1 + len(self._order)
        end = first + len(keys)
        self._ends = grow(self._ends, end)
        self._ends[first:end] = len(self._text) + np.cumsum([len(each) for each in keys])
        self._text += b"".join(keys)
        self._order = np.insert(self._order, positions, np.arange(first, end))
        self._ranks.clear()
        inserted = positions + np.arange(len(keys))
        for prefix_bytes, ties in self._ties.items():
            self._ties[prefix_bytes] = np.insert(ties, positions, False)
            self._update_ties(prefix_bytes, np.concatenate([inserted, inserted + 1]))

    def _compute_ranks(self, prefix_bytes: int) -> Column:
        count = len(self._order)
        ranks = np.zeros(1 + count, np.uint32)
        if not prefix_bytes:
            ranks[self._order] = np.arange(count, dtype=np.uint32)
            return ranks
        if prefix_bytes not in self._ties:
            self._ties[prefix_bytes] = np.zeros(count, bool)
            for start in range(0, count, _COMPARED_KEYS):
                self._update_ties(
                    prefix_bytes, np.arange(start, min(count, start + _COMPARED_KEYS))
                )
        ranks[self._order] = np.cumsum(~self._ties[prefix_bytes], dtype=np.uint32)
        return ranks

    def _update_ties(self, prefix_bytes: int, positions: Rows) -> None:
        positions = positions[(positions > 0) & (positions < len(self._order))]
        pairs = self._order[np.stack([positions - 1, positions])]
        starts = self._ends[pairs - 1]
        # The keys are distinct, so one that is shorter than the prefix ties with no other.
        is_tied = (self._ends[pairs] - starts >= prefix_bytes).all(axis=0)
        candidates = np.flatnonzero(is_tied)
        if len(candidates):
            prefixes = sliding_window_view(self._view_text(), prefix_bytes)[starts[:, candidates]]
            is_tied[candidates] = (prefixes[0] == prefixes[1]).all(axis=1)
        self._ties[prefix_bytes][positions] = is_tied
