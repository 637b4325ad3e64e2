"""A witness, which is a replica that votes and stores the log but has no state machine.

For Raft, a witness is an ordinary member: it stores whole entries, so elections and commits need no
new proof. It differs in what it may forget and in what it does as a leader.
docs/design/consensus.md argues each rule.

- It discards entries only up to the *replicated index*, which is committed and durable on every
  full voter (`Raft.compute_replicated_index`).
- It receives no snapshot. If the leader skips entries, it restarts its log (`AppendReceiver`).
- It campaigns later than the full voters, unless it knows that its log is needed (`Election`).
- As a leader it only replicates its log to a full voter, and then transfers leadership.
"""

from __future__ import annotations

import math

from mailraft.node.consensus.raft import LEADER, Raft, RaftNode, environment
from mailraft.node.consensus.replication import ProgressTracker
from mailraft.node.consensus.transfer import LeadershipTransfer


class Witness:
    """The periodic work of a witness: discarding its log, and giving up leadership."""

    def __init__(
        self, raft: Raft, followers: ProgressTracker, transfers: LeadershipTransfer
    ) -> None:
        self._raft, self._followers, self._transfers = raft, followers, transfers
        self._next_discard_s = -math.inf
        self._last_target: RaftNode | None = None

    def advance(self) -> None:
        raft = self._raft
        if raft.role == LEADER:
            raft.replicated_index = max(raft.replicated_index, raft.compute_replicated_index())
            self._transfer_leadership()
        if environment.now >= self.discard_deadline_s():
            self._next_discard_s = environment.now + raft.settings.witness_discard_s
            raft.journal.discard(self._get_discardable_index())

    def discard_deadline_s(self) -> float:
        """Return the time at which entries are next discarded, or infinity if none can be."""
        has_discardable = self._get_discardable_index() > self._raft.journal.base_index
        return self._next_discard_s if has_discardable else math.inf

    def _get_discardable_index(self) -> int:
        # Above its own commit index, this log may hold other entries than the leader's.
        return min(self._raft.replicated_index, self._raft.commit_index)

    def _transfer_leadership(self) -> None:
        """Start a leadership transfer as soon as a full voter has the whole log."""
        raft = self._raft
        if self._transfers.pending:
            return
        active = self._followers.list_recently_active()
        voters = [node for node in self._followers.transfer_targets() if node in active]
        if voters and all(self._followers.progress(node).is_behind_witness for node in voters):
            # They need entries that this witness has skipped, and another witness may have them.
            voters = [node for node in raft.voters if node in raft.witnesses & active]
        targets = [
            node for node in voters if raft.get_durable_index(node) == raft.journal.last_index
        ]
        if targets:
            # A voter that did not take over, perhaps because its disk hangs, is tried last.
            self._last_target = min(targets, key=lambda node: node == self._last_target)
            self._transfers.begin_with(self._last_target)
