"""A witness, which is a replica that votes and stores the log but has no state machine.

A witness stores whole entries, so elections, commits, leases and rejoining work as for any voter
(docs/design/consensus.md). WITNESS_BIT of the replica id marks it, so configurations need no
further field. The bit is taken from the incarnation, because earlier releases allow every 32-bit
node number.

Each safety rule below is followed by its reason. It has a scenario in
tests/sim/witness_scenarios.py and a mutant in `make mutants`.

- A witness discards entries up to the replicated index: the highest committed index that is durable
  on every full voter (`Raft.compute_replicated_index`). The leader's own log counts only when it is
  flushed, and a rejoining voter counts as empty. Committed entries are never truncated, so the full
  voters keep them, and each can continue from the witness's log.
- It discards nothing above its own commit index. Above that index, its log may still hold the
  entries of an earlier leader.
- If it lacks the entry at the start of the leader's log, it restarts its log after that entry. This
  replaces a snapshot (`AppendReceiver`). That entry was committed without this witness, so a
  majority of other voters has it and all earlier entries. The leader need not know their match
  indexes, so this works while a full replica is down.
- If it has that entry, it keeps its log. Its entries may be the second copy of those that the
  leader has compacted.
- After a lost disk, it restarts its log only at or below the replicated index. The lost disk may
  have held a second copy. The witness finishes rejoining only when every entry is on two disks
  again.
- A voter is removed only if two of the remaining full voters have the latest configuration entry.
  Learners do not hold back the replicated index, and a new witness may have skipped entries. Both
  gaps end before the entry that promoted the learner, so the voter that leaves holds no second
  copy.
- A group with a witness has at least two full voters, and the witnesses are not a majority.
  Discarded entries remain on two disks, and every quorum contains a replica that can serve.
- A witness that leads accepts no proposal, read or membership change, and holds no lease. It
  transfers leadership as soon as a full voter has its whole log. It has no state. It must still be
  electable, because a lagging full replica cannot win against its longer log.
- A witness receives leadership only from another witness, whose log starts too late for every
  reachable full voter. During a replacement, the old witness may have entries that the new one has
  skipped.
- A witness campaigns after the full voters, but at once if it has rejected a candidate with a
  shorter log (`Election`). The first rule avoids a second election, and the second avoids waiting
  for an election that cannot succeed.

Appends to a witness carry the replicated index, which the leader also sends when the group is idle.
An append at which a witness restarts its log carries the configuration at its previous index. A
full replica that needs discarded entries waits for a snapshot from another full replica, which
happens only after its disk was lost or while members change. The scrub verifies the log of a
witness, and a damaged one is quarantined and rebuilt like any replica.

A witness is never promoted in place. That would keep three voters throughout, but would have to
install a snapshot beneath a log that is already acknowledged, and a replica's kind would depend on
an uncommitted configuration.

When the disk of a witness is full, the leader rejects new mail instead of acknowledging mail that
would soon have one copy.

These alternatives were rejected:

- A witness that stores only votes or terms may know of an acknowledged entry that no running node
  has.
- A witness without bodies would save bandwidth, but while a full replica lags or is down, an
  acknowledged message would exist on one disk.
- A witness that never leads would have to send entries to a candidate outside of any term, which is
  a second replication protocol with its own proof.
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
