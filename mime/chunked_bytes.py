"""Random access to a large message while only a few of its chunks are in memory."""

from __future__ import annotations

import builtins
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Final, Self

# Two chunks are cached: the one being read, and the next one for lookahead.
_KEPT_MAX: Final = 2
_CR, _LF = b"\r\n"


class ChunkedBytes:
    """A read-only byte sequence whose chunks are loaded on demand.

    Offsets count from the start of the first chunk, and the end of a range is exclusive.
    """

    def __init__(self, sizes_bytes: Sequence[int], opened: Callable[[int], bytes]) -> None:
        """Store the size of each chunk, and a function that loads a chunk by its index.

        The function may be called more than once for the same chunk.
        """
        self._starts = list(accumulate(sizes_bytes, initial=0))
        self._opened = opened
        self._kept: dict[int, bytes] = {}  # The most recently used chunk is last.

    @classmethod
    def of(cls, raw: bytes) -> Self:
        return cls([len(raw)], lambda _: raw)

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, span: builtins.slice) -> bytes:
        """Return the bytes of a slice. Both bounds are required, and must be within the data."""
        return self.slice(span.start, span.stop)

    def byte(self, at: int) -> int:
        number = bisect_right(self._starts, at) - 1
        return self._chunk(number)[at - self._starts[number]]

    def slice(self, begin: int, end: int) -> bytes:
        return b"".join(chunk[first:last] for _, chunk, first, last in self._runs(begin, end))

    def find(self, wanted: bytes, begin: int, end: int) -> int:
        """Return the offset of the first occurrence of a byte string in a range, or -1."""
        for start, chunk, first, last in self._runs(begin, end):
            at = chunk.find(wanted, first, last)
            if at >= 0:
                return start + at
            edge = start + last
            if edge < end:  # A match may span the chunk boundary.
                low = max(begin, edge - len(wanted) + 1)
                at = self.slice(low, min(end, edge + len(wanted) - 1)).find(wanted)
                if at >= 0:
                    return low + at
        return -1

    def lines(self, begin: int, end: int) -> int:
        """Count the lines in a range. A line ends with CRLF, LF, CR or the end of the range."""
        found, before = 0, _LF
        for _, chunk, first, last in self._runs(begin, end):
            found += chunk.count(b"\n", first, last) + chunk.count(b"\r", first, last)
            found -= chunk.count(b"\r\n", first, last)
            found -= before == _CR and chunk[first] == _LF
            before = chunk[last - 1]
        return found + (before not in (_CR, _LF))

    def _runs(self, begin: int, end: int) -> Iterator[tuple[int, bytes, int, int]]:
        """Yield each chunk that overlaps a byte range.

        Each item holds the offset of the chunk, its bytes, and the start and end of the overlap
        within it.
        """
        number = bisect_right(self._starts, begin) - 1
        while begin < end:
            start, stop = self._starts[number], min(end, self._starts[number + 1])
            yield start, self._chunk(number), begin - start, stop - start
            begin, number = stop, number + 1

    def _chunk(self, number: int) -> bytes:
        found = self._kept.pop(number, None)
        if found is None:
            if len(self._kept) == _KEPT_MAX:
                del self._kept[next(iter(self._kept))]
            found = self._opened(number)
        self._kept[number] = found
        return found
