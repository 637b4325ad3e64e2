"""The n-gram bitmaps, which show which chunks of a large account cannot contain a search string.

Every sequence of four bytes in a text is hashed to a bucket. A segment has one bitmap per bucket,
with one bit for each of its ranges of message numbers. A range can contain a string only if its bit
is set in the bitmaps of all n-grams of that string. Shorter strings exclude nothing.

The ranges are those of the chunks when the segment was built. The bitmaps stay valid when messages
are removed and chunks are merged later, because a surplus bit only costs time.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from mailraft.node.search_index.chunks import Chunk, TextPart, TextQuery

SEGMENT_CHUNKS = 256  # The newest chunks get their bitmaps once there are more than this many.
# A segment that has shrunk below this size is not rebuilt, because its chunks are read faster.
SEGMENT_CHUNKS_MIN = 8
# The bitmaps are stored in rows of this many, so that four rows fill one page of SQLite.
ROW_BUCKETS = 30

_GRAM_BYTES = 4
# The first bucket and the number of buckets of each part. The hash is the remainder of a division,
# so the numbers are primes that are not close to a power of two.
_BUCKETS = {TextPart.BODY: (0, 60_013), TextPart.FIELD_VALUES: (60_013, 30_011)}
_BUCKET_COUNT = sum(count for _, count in _BUCKETS.values())
_ROW_COUNT = -(-_BUCKET_COUNT // ROW_BUCKETS)
_STEP_BYTES = 256 * 1024


def list_buckets(query: TextQuery, count_max: int) -> list[int]:
    """Return the buckets of up to `count_max` n-grams that are spread over a search string."""
    first, count = _BUCKETS[query.part]
    needle = query.needle
    offsets = range(len(needle) - _GRAM_BYTES + 1)
    buckets = [
        first + int.from_bytes(needle[offset : offset + _GRAM_BYTES], sys.byteorder) % count
        for offset in offsets[:: max(1, -(-len(offsets) // count_max))]
    ]
    return list(dict.fromkeys(buckets))


def read_bitmap(row: bytes, bucket: int) -> int:
    """Return the bitmap of a bucket from row number `bucket // ROW_BUCKETS` of a segment."""
    width = len(row) // ROW_BUCKETS
    start = bucket % ROW_BUCKETS * width
    return int.from_bytes(row[start : start + width], "little")


class SegmentBuilder:
    """Builds the bitmaps of consecutive chunks, starting at the message number `first`."""

    def __init__(self, first: int) -> None:
        self.bounds = [first]  # Bit i stands for the numbers from bounds[i] to bounds[i + 1].
        self.messages = 0
        # For every eight chunks, an array with one byte per bucket.
        self._planes: list[NDArray[np.uint8]] = []

    def add(self, chunk: Chunk, end: int) -> Iterator[None]:
        """Add the next chunk as the range up to `end`, yielding every few milliseconds."""
        position = len(self.bounds) - 1
        if position % 8 == 0:
            self._planes.append(np.zeros(_ROW_COUNT * ROW_BUCKETS, np.uint8))
        bit = 1 << position % 8
        for part, (first, count) in _BUCKETS.items():
            text, marks = chunk.read_part(part), self._planes[-1][first : first + count]
            gram_count = len(text) - _GRAM_BYTES + 1
            is_present = np.zeros(count, np.uint8)
            for start in range(0, gram_count, _STEP_BYTES):
                length = min(_STEP_BYTES, gram_count - start)
                # The numbers of this array overlap, so that one starts at every byte.
                grams = np.ndarray(length, np.uint32, text, start, (1,))
                is_present[grams % np.uint32(count)] = bit
                yield
            marks |= is_present
        self.messages += sum(self.bounds[-1] <= number < end for number in chunk.numbers)
        self.bounds.append(end)

    def build_rows(self) -> list[bytes]:
        bitmaps = np.stack(self._planes, axis=1).tobytes()
        row_bytes = ROW_BUCKETS * len(self._planes)
        return [bitmaps[at : at + row_bytes] for at in range(0, len(bitmaps), row_bytes)]
