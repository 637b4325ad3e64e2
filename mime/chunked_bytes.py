"""Random access to a large message while only a few of its chunks are in memory."""

from __future__ import annotations

import builtins
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Final

from mailraft.mime.line_ends import BARE_LF

# Two chunks are cached: the one being read, and the next one for lookahead.
_CACHED_CHUNKS_MAX: Final = 2
_CR, _LF = b"\r\n"


class ChunkedBytes:
    """A read-only byte sequence whose chunks are loaded on demand.

    Offsets count from the start of the first chunk, and the end of a range is exclusive.
    """

    def __init__(self, sizes_bytes: Sequence[int], load_chunk: Callable[[int], bytes]) -> None:
        """Store the size of each chunk, and a function that loads a chunk by its index.

        The function may be called more than once for the same chunk.
        """
        self._starts = list(accumulate(sizes_bytes, initial=0))
        self._load_chunk = load_chunk
        self._cache: dict[int, bytes] = {}  # The most recently used chunk is last.

    @staticmethod
    def from_bytes(raw: bytes) -> ChunkedBytes:
        return _SingleChunk(raw)

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, span: builtins.slice) -> bytes:
        """Return the bytes of a slice. Both bounds are required, and must be within the data."""
        return self.slice(span.start, span.stop)

    def read_byte(self, offset: int) -> int:
        index = bisect_right(self._starts, offset) - 1
        return self._get_chunk(index)[offset - self._starts[index]]

    def slice(self, begin: int, end: int) -> bytes:
        return b"".join(
            chunk[first:last] for _, chunk, first, last in self._iter_overlaps(begin, end)
        )

    def find(self, needle: bytes, begin: int, end: int) -> int:
        """Return the offset of the first occurrence of a byte string in a range, or -1."""
        for start, chunk, first, last in self._iter_overlaps(begin, end):
            offset = chunk.find(needle, first, last)
            if offset >= 0:
                return start + offset
            edge = start + last
            if edge < end:  # A match may span the chunk boundary.
                low = max(begin, edge - len(needle) + 1)
                offset = self.slice(low, min(end, edge + len(needle) - 1)).find(needle)
                if offset >= 0:
                    return low + offset
        return -1

    def count_lines(self, begin: int, end: int) -> int:
        """Count the lines in a range. A line ends with CRLF, LF, CR or the end of the range."""
        count, previous_byte = 0, _LF
        for _, chunk, first, last in self._iter_overlaps(begin, end):
            count += chunk.count(b"\n", first, last) + chunk.count(b"\r", first, last)
            count -= chunk.count(b"\r\n", first, last)
            count -= previous_byte == _CR and chunk[first] == _LF
            previous_byte = chunk[last - 1]
        return count + (previous_byte not in (_CR, _LF))

    def count_bare_line_feeds(self, begin: int, end: int) -> int:
        """Count the LFs in a range that do not follow a CR, which may precede the range."""
        count, previous_byte = 0, self.read_byte(begin - 1) if begin else _LF
        for _, chunk, first, last in self._iter_overlaps(begin, end):
            if BARE_LF.search(chunk, first, last):
                count += chunk.count(b"\n", first, last) - chunk.count(b"\r\n", first, last)
                count -= previous_byte == _CR and chunk[first] == _LF
            previous_byte = chunk[last - 1]
        return count

    def _iter_overlaps(self, begin: int, end: int) -> Iterator[tuple[int, bytes, int, int]]:
        """Yield each chunk that overlaps a byte range.

        Each item holds the offset of the chunk, its bytes, and the start and end of the overlap
        within it.
        """
        index = bisect_right(self._starts, begin) - 1
        while begin < end:
            start, stop = self._starts[index], min(end, self._starts[index + 1])
            yield start, self._get_chunk(index), begin - start, stop - start
            begin, index = stop, index + 1

    def _get_chunk(self, index: int) -> bytes:
        chunk = self._cache.pop(index, None)
        if chunk is None:
            if len(self._cache) == _CACHED_CHUNKS_MAX:
                del self._cache[next(iter(self._cache))]
            chunk = self._load_chunk(index)
        self._cache[index] = chunk
        return chunk


class _SingleChunk(ChunkedBytes):
    """Bytes that are in memory, as nearly all messages are, without the cost of finding a chunk."""

    def __init__(self, raw: bytes) -> None:
        self._starts, self._raw = [0, len(raw)], raw

    def __getitem__(self, span: builtins.slice) -> bytes:
        return self._raw[span]

    def read_byte(self, offset: int) -> int:
        return self._raw[offset]

    def slice(self, begin: int, end: int) -> bytes:
        return self._raw[begin:end]

    def find(self, needle: bytes, begin: int, end: int) -> int:
        return self._raw.find(needle, begin, end)

    def _iter_overlaps(self, begin: int, end: int) -> Iterator[tuple[int, bytes, int, int]]:
        if begin < end:
            yield 0, self._raw, begin, end
