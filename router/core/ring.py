"""Consistent hashing: the even division of slots among shards, and a hash ring of nodes.

Each node has a number of points on the ring (virtual nodes) that is proportional to its weight. To
choose nodes for a key, the caller walks the ring from the key's hash and takes the first suitable
nodes. The same input gives the same order on every machine.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterator, Mapping

import xxhash

from mailraft.wire.slots import SLOTS

SHARDS_MAX = SLOTS
POINTS_PER_SHARE = 32  # A node of weight 1,000 has this many virtual nodes.
WEIGHT_SHARE_MILLI = 1_000


def divide_slots(shards: int) -> list[tuple[int, int]]:
    """Return the first and last slot of each shard. The range sizes differ by at most one."""
    if not 1 <= shards <= SHARDS_MAX:
        raise ValueError(f"the number of shards must be 1 to {SHARDS_MAX}, not {shards}")
    starts = [SLOTS * shard // shards for shard in range(shards + 1)]
    return [(first, after - 1) for first, after in itertools.pairwise(starts)]


class Ring:
    """A consistent hash ring of nodes. `weights_milli` maps node ids to weights in thousandths."""

    def __init__(self, weights_milli: Mapping[int, int]) -> None:
        points = sorted(
            (_hash(f"node/{node}/{point}"), node)
            for node, weight_milli in weights_milli.items()
            for point in range(max(1, POINTS_PER_SHARE * weight_milli // WEIGHT_SHARE_MILLI))
        )
        self._points = [point for point, _ in points]
        self._owners = [owner for _, owner in points]

    def walk(self, key: str) -> Iterator[int]:
        """Yield every node id once, in ring order, starting at the hash of `key`."""
        start = bisect.bisect(self._points, _hash(key))
        seen = set()
        for segment in (range(start, len(self._owners)), range(start)):
            for index in segment:
                node = self._owners[index]
                if node not in seen:
                    seen.add(node)
                    yield node


def _hash(name: str) -> int:
    return xxhash.xxh3_64_intdigest(name.encode())
