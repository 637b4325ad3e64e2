"""Slots are divided evenly among shards, and the hash ring gives each key a stable node order."""

from __future__ import annotations

import itertools
from collections import Counter

import pytest

from mailraft.router.core.ring import Ring, divide_slots
from mailraft.wire.slots import SLOTS


@pytest.mark.parametrize("shards", [1, 2, 3, 8, 64, 1_000, SLOTS])
def test_slot_ranges_cover_every_slot_once_and_evenly(shards: int) -> None:
    """The slot ranges are contiguous, cover all slots, and differ in size by at most one."""
    ranges = divide_slots(shards)
    assert len(ranges) == shards
    assert ranges[0][0] == 0
    assert ranges[-1][1] == SLOTS - 1
    assert all(a[1] + 1 == b[0] for a, b in itertools.pairwise(ranges))
    sizes = {last - first + 1 for first, last in ranges}
    assert max(sizes) - min(sizes) <= 1


def compute_walks(weights_milli: dict[int, int], keys: int = 2_000) -> list[list[int]]:
    """Return the node order of the ring for each of many keys."""
    ring = Ring(weights_milli)
    return [list(ring.walk(f"shard/{key}")) for key in range(keys)]


def test_a_walk_passes_every_node_once() -> None:
    """A walk of the ring yields every node exactly once, however small its weight is."""
    for walk in compute_walks({1: 1_000, 2: 1, 3: 5_000}, keys=50):
        assert sorted(walk) == [1, 2, 3]
    assert compute_walks({}, keys=1) == [[]]


def test_a_walk_does_not_depend_on_the_order_of_the_nodes() -> None:
    """The walk is the same on every machine, regardless of the order in which nodes are listed."""
    nodes = range(1, 21)
    forward, backward = dict.fromkeys(nodes, 1_000), dict.fromkeys(reversed(nodes), 1_000)
    assert compute_walks(forward, keys=50) == compute_walks(backward, keys=50)


def test_weights_set_how_often_a_node_comes_first() -> None:
    """A node of weight 2,000 comes first about twice as often as a node of weight 1,000."""
    first = Counter(
        walk[0] for walk in compute_walks({n: 2_000 if n <= 5 else 1_000 for n in range(20)})
    )
    heavy, light = sum(first[n] for n in range(6)) / 6, sum(first[n] for n in range(6, 20)) / 14
    assert 1.7 <= heavy / light <= 2.3


def test_removing_a_node_preserves_the_order_of_the_others() -> None:
    """Removing a node from the ring leaves the order of all other nodes unchanged for every key."""
    weights_milli = dict.fromkeys(range(1, 11), 1_000)
    before = compute_walks(weights_milli, keys=200)
    del weights_milli[4]
    assert compute_walks(weights_milli, keys=200) == [
        [n for n in walk if n != 4] for walk in before
    ]
