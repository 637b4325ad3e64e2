"""Tests of the reads that wait until a replica has applied their index."""

from __future__ import annotations

from itertools import product

from mailraft.node.replica.read_indexes import ReadIndexes


async def test_each_lease_read_waits_for_its_own_index():
    """A read that ended with an earlier index could miss a committed write."""
    for indexes in product((5, 6, 7), repeat=3):
        waiting = ReadIndexes()
        reads = [waiting.add_with_index(each) for each in indexes]
        for applied in range(4, 8):
            waiting.on_applied(applied)
            assert [each.done() for each in reads] == [each <= applied for each in indexes]
