"""Leader leases, under which a leader serves reads without a round trip (thesis section 6.4.1).

A follower that acknowledges a heartbeat in its leader's term promises to neither vote nor campaign
for a time P that it states (promise.py). The leader relies on that promise from when it *sent* the
heartbeat, for P / CLOCK_RATE_RATIO_MAX on its own clock (heartbeat.py). If no clock runs
more than that ratio faster than another, the leader stops relying on a promise before it expires.

The leader holds a lease while it can rely on a majority of its latest configuration, including
itself. A newer leader needs the vote of one of those voters, by the same argument as for ReadIndex.
That voter had not voted for it when it made the promise, because it was still in this term, and it
cannot have voted since. This leader itself steps down before it votes. So there is no newer leader,
and the commit index covers every acknowledged write.

A leadership transfer must not wait for the promises to expire. The leader therefore gives up its
lease before it sends TimeoutNow, and the vote requests name that lease. If the transfer is
abandoned, those messages may still be in flight. The leader then asks for promises under the next
lease number, and a follower that has made one ignores transfers that name an earlier lease.

Ending the lease for the rest of the term would be simpler than numbering leases, but one failed
transfer would then slow down a shard's reads until its next election.

A newly elected leader holds no lease until it has committed an entry, and every read waits until
the commit index is applied. A restarted leader numbers its heartbeats from a random start, so
acknowledgements for its previous run do not count. A replica that is restarted, rebuilt or forced
withholds its vote for as long as an earlier promise may last (promise_length.py). A leader whose
disk hangs sends no heartbeats, so its lease expires.
"""

from __future__ import annotations

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ReplicaId
from mailraft.node.consensus.heartbeat import LeaderClaim, PeerStates
from mailraft.node.consensus.promise import LeaseId
from mailraft.node.consensus.raft import LEADER, Raft


class LeaderLease:
    """The lease that one replica may hold while it is the leader."""

    def __init__(self, raft: Raft, peers: PeerStates) -> None:
        self._raft, self._peers = raft, peers
        self._restarted: LeaseId = (0, 0)  # The lease that followed the last abandoned transfer.
        self._given_up: LeaseId | None = None

    def _get_id(self) -> LeaseId:
        return max(self._restarted, (self._raft.term, 0))

    def build_claim(self, follower: ReplicaId) -> LeaderClaim:
        """Return the part of a heartbeat that asks a follower for a promise."""
        term, number = self._get_id()
        return LeaderClaim(term, self._raft.replica, follower, number)

    def read_index(self, now: float) -> int:
        """Return an index that covers everything committed by `now`, or 0 without a lease."""
        raft = self._raft
        if raft.role != LEADER or raft.is_witness:
            return 0
        if self._given_up == self._get_id():
            return 0
        if raft.journal.term(raft.commit_index) != raft.term:
            return 0  # Older entries may be committed without this leader knowing it.
        promised = {raft.replica}
        for voter in raft.voters:
            if now < self._peers.reliable_until_s(raft.group, self.build_claim(voter)):
                promised.add(voter)
        return raft.commit_index if raft.is_majority(promised) else 0

    def give_up(self) -> raft_pb2.TimeoutNow:
        """End the lease, and return the message that lets a follower campaign in spite of it."""
        self._given_up = self._get_id()
        return raft_pb2.TimeoutNow(lease_number=self._get_id()[1])

    def restart(self) -> None:
        """Request promises for a new lease, if the last was given up for a transfer that ended."""
        term, number = self._get_id()
        if self._given_up == (term, number):
            self._restarted = (term, number + 1)
            self._peers.led_changed = True
