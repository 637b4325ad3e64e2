"""Envelopes that wait for a flush are dropped when their replica is removed."""

from __future__ import annotations

from mailraft.internal.v1 import raft_pb2
from mailraft.node.consensus.frames import PendingEnvelopes


def test_the_pending_envelopes_of_a_removed_replica_are_dropped() -> None:
    """A removed replica's pending envelopes are dropped, and those of other groups keep their
    order.

    A recreated replica has the same id and an empty log, so it must not acknowledge the old
    entries.
    """
    awaiting = PendingEnvelopes()
    for sequence, group in enumerate((7, 8, 7, 8, 9), 1):
        awaiting.put(raft_pb2.Envelope(group=group, term=sequence), sequence)
    awaiting.drop(8)
    assert [(each.group, each.term) for each in awaiting.take(3)] == [(7, 1), (7, 3)]
    assert [(each.group, each.term) for each in awaiting.take(9)] == [(9, 5)]
    awaiting.drop(7)
    assert awaiting.take(9) == []
