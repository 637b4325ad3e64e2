"""The cursor of WatchFeed, which has one position for each range of slots.

It names neither shards nor accounts. A position from before a split is valid on both sides, so a
range is simply divided when the cluster map assigns it to several shards.
"""

from __future__ import annotations

import base64
import struct
from dataclasses import dataclass
from itertools import pairwise

import xxhash

from mailraft.router.core.table import ClusterTopology
from mailraft.wire import errors, feed
from mailraft.wire.slots import SLOTS

PARTITIONS_MAX = 1_024
_VERSION = 1
_HEADER = struct.Struct(">BIQH")  # The version, the cluster, the filter and the first slot.
_RANGE = struct.Struct(">HB")  # The end of a range, and the length of the position that follows.
_CHECKSUM_BYTES = 4


def compute_partition_slots(partition: int, count: int) -> range:
    """Return the slots of a partition. They are consecutive, so that it reads few shards."""
    count = count or 1
    if count > PARTITIONS_MAX:
        raise errors.BadFieldError(fields={"partition_count": f"must be at most {PARTITIONS_MAX}"})
    if partition >= count:
        raise errors.BadFieldError(
            fields={"partition": f"must be below partition_count, which is {count}"}
        )
    return range(partition * SLOTS // count, (partition + 1) * SLOTS // count)


@dataclass(slots=True)
class FeedCursor:
    """The positions of adjacent ranges of slots. An empty position stands for the present."""

    cluster_digest: int
    filter_digest: int
    positions: dict[range, bytes]

    @classmethod
    def parse(cls, text: str, cluster_id: str, filter_digest: int, slots: range) -> FeedCursor:
        """Return the cursor at which a request starts, or raise BAD_FIELD or STATE_TOO_OLD."""
        cluster_digest = xxhash.xxh32_intdigest(cluster_id.encode())
        if not text:
            return cls(cluster_digest, filter_digest, {slots: b""})
        try:
            saved = cls._decode(text)
        except ValueError, struct.error:
            raise _make_cursor_error("is damaged, or is not from WatchFeed") from None
        if saved.cluster_digest != cluster_digest:
            raise feed.make_invalid_cursor_error(
                "it belongs to another cluster, or precedes a restore of this one"
            )
        if saved.filter_digest not in {0, filter_digest}:
            raise _make_cursor_error(
                "was issued for another filter, and may have skipped events (to follow the "
                "submissions of a renamed account, keep its old name in the filter)"
            )
        positions = {
            shared: position
            for each, position in saved.positions.items()
            if (shared := range(max(each.start, slots.start), min(each.stop, slots.stop)))
        }
        if sum(map(len, positions)) != len(slots):
            raise _make_cursor_error("was issued for another partition")
        return cls(cluster_digest, filter_digest, positions)

    def divide(self, slots: range, topology: ClusterTopology) -> list[range]:
        """Replace a range with parts that each belong to one shard, and return those."""
        position = self.positions.pop(slots)
        bounds = [slots.start, *topology.list_boundaries(slots), slots.stop]
        parts = [range(start, stop) for start, stop in pairwise(bounds)]
        self.positions.update(dict.fromkeys(parts, position))
        return parts

    def encode(self) -> str:
        ranges = sorted(self.positions, key=lambda each: each.start)
        parts = [_HEADER.pack(_VERSION, self.cluster_digest, self.filter_digest, ranges[0].start)]
        for slots in ranges:
            position = self.positions[slots]
            parts.append(_RANGE.pack(slots.stop, len(position)) + position)
        body = b"".join(parts)
        return base64.urlsafe_b64encode(body + xxhash.xxh32_digest(body)).decode().rstrip("=")

    @classmethod
    def _decode(cls, text: str) -> FeedCursor:
        body = base64.urlsafe_b64decode(text + "==")[:-_CHECKSUM_BYTES]
        _, cluster_digest, filter_digest, start = _HEADER.unpack_from(body)
        cursor = cls(cluster_digest, filter_digest, {})
        offset = _HEADER.size
        while offset < len(body):
            stop, length = _RANGE.unpack_from(body, offset)
            if not (length and start < stop <= SLOTS):
                raise ValueError("the cursor has an invalid range")
            offset += _RANGE.size
            cursor.positions[range(start, stop)] = body[offset : offset + length]
            offset += length
            start = stop
        # Encoding the cursor again verifies its version, its lengths and its checksum.
        if not cursor.positions or cursor.encode() != text:
            raise ValueError("the cursor is damaged")
        return cursor


def _make_cursor_error(problem: str) -> errors.BadFieldError:
    return errors.BadFieldError(fields={"cursor": f"{problem}; {feed.RESYNCHRONIZE}"})
