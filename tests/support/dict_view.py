"""An in-memory View, for testing state machines without a storage engine."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from mailraft.node.common.interfaces import Delete, DeleteBody, DeleteRange, Effect, Put
from mailraft.node.engine import keys


class DictView:
    """A View backed by a dict. `apply()` applies effects in the same way as the engine."""

    def __init__(self, rows: dict[bytes, bytes] | None = None) -> None:
        self.rows = dict(rows or {})
        self._sorted: list[bytes] | None = None

    def get(self, key: bytes) -> bytes | None:
        return self.rows.get(key)

    def get_many(self, row_keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.rows.get(key) for key in row_keys]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        if self._sorted is None:
            self._sorted = sorted(self.rows)
        first, last = bisect_left(self._sorted, start), bisect_left(self._sorted, end)
        found = self._sorted[first:last]
        pinned = [(key, self.rows[key]) for key in (reversed(found) if reverse else found)]
        return iter(pinned)

    def read_first_rows(self, start: bytes, end: bytes, count: int) -> list[tuple[bytes, bytes]]:
        found = []
        while len(found) < count and (row := next(self.scan(start, end), None)):
            found.append(row)
            start = keys.skip_account(row[0])
        return found

    def pin(self) -> DictView:
        return DictView(self.rows)

    def apply(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            match effect:
                case Put(key, value):
                    self.rows[key] = value
                case Delete(key):
                    self.rows.pop(key, None)
                case DeleteRange(start, end):
                    for key in [key for key in self.rows if start <= key < end]:
                        del self.rows[key]
                case DeleteBody():
                    pass  # this view does not store bodies
        self._sorted = None
