"""A follower's promise to neither vote nor campaign, on which its leader's lease rests.

See lease.py for the protocol. The promise is separate from the election timer, which a broken
stream shortens and which differs between nodes with different settings.
"""

from __future__ import annotations

from mailraft.node.consensus.heartbeat import LeaderClaim, PromiseExpiry
from mailraft.node.consensus.raft import Raft, environment

# A term and a lease number. Later leases of a group have higher ids.
LeaseId = tuple[int, int]


class VotePromise:
    """The promises that one replica has made to its leaders."""

    def __init__(self, raft: Raft, bound_s: float) -> None:
        self._raft = raft
        # Promises are not stored, so the replica may have made one just before it was restarted.
        self._forgotten_until_s = environment.now + bound_s
        self._earlier_until_s = self._forgotten_until_s
        self._expiry = PromiseExpiry()
        self._latest_lease: LeaseId = (0, 0)

    def inherit_start(self, parent: VotePromise) -> None:
        """Take the start time of the replica from which this one was forked a moment ago."""
        self._earlier_until_s = self._forgotten_until_s = parent._forgotten_until_s

    def make(self, claim: LeaderClaim, expiry: PromiseExpiry) -> bool:
        """Make the promise that a heartbeat requests, and return whether that was possible.

        The promise lasts until `expiry`, which each acknowledged heartbeat moves forward.
        """
        raft = self._raft
        if (claim.term, claim.leader) != (raft.term, raft.leader):
            return False  # It may already have voted for a newer leader.
        if claim.follower != raft.replica:
            return False  # The leader counts on another incarnation, whose votes are unknown here.
        if raft.journal.rejoining:
            return False  # It may have voted for a newer leader before it lost its disk.
        self.stop_renewing()
        self._expiry = expiry
        self._latest_lease = max(self._latest_lease, (claim.term, claim.lease_number))
        return True

    def stop_renewing(self) -> None:
        """Keep the current promise until it expires, but let no further heartbeat extend it."""
        self._earlier_until_s, self._expiry = self.until_s(), PromiseExpiry()

    def until_s(self) -> float:
        """Return the time at which the last promise expires."""
        return max(self._earlier_until_s, self._expiry.at_s)

    def forbids_election(self, given_up: LeaseId | None = None) -> bool:
        """Return whether a promise forbids this replica to vote or campaign now.

        `given_up` is the lease that a leader gave up to request the election, in a transfer.
        """
        if environment.now > self.until_s():
            return False
        if given_up is None or environment.now <= self._forgotten_until_s:
            return True
        return given_up < self._latest_lease
