"""Where the log begins, and followers that need what lies before it (Raft section 7).

Both ends of a snapshot's way are here: a leader that finds a follower below its log, and a replica
that is handed what another one had applied. The way between is the caller's.
"""

from __future__ import annotations

from mailraft.node.common.interfaces import LogBase, ReplicaId
from mailraft.node.consensus.compaction import compact_through
from mailraft.node.consensus.messages import SnapshotArrived, SnapshotWanted
from mailraft.node.consensus.raft import LEADER, Node, Raft
from mailraft.node.consensus.replication import Appends, ConsensusError, Followers


class Snapshots:
    def __init__(self, raft: Raft, appends: Appends, followers: Followers) -> None:
        self._raft, self._appends, self._followers = raft, appends, followers
        # Snapshots on their way: to whom, and the index that the follower goes on from.
        self._outgoing: dict[Node, int] = {}

    # ---- compaction -----------------------------------------------------------------------------

    def compact_if_due(self, applied_index: int) -> None:
        journal = self._raft.journal
        through = compact_through(
            journal.sizes,
            base_index=journal.base_index,
            applied_index=applied_index,
            last_index=journal.last_index,
            needed_from=self._needed_from(),
            limits=self._raft.settings.compaction,
        )
        if through is not None:
            term = journal.term(through)
            if term is None:
                raise ConsensusError(f"entry {through} is applied, but not in the log")
            journal.compact(LogBase(through, term, journal.configuration_at(through)))

    def _needed_from(self) -> list[int]:
        raft = self._raft
        if raft.role != LEADER:
            return []
        needed = [
            raft.match_index[node]
            for node in raft.peers
            if node in raft.connected_nodes and not self._followers.progress(node).awaits_snapshot
        ]
        return [*needed, *self._outgoing.values()]

    # ---- leader: who needs a snapshot ------------------------------------------------------------

    def take_wanted(self, applied_index: int) -> list[SnapshotWanted]:
        """Followers below the log that none is under way to; each until on_sent."""
        raft = self._raft
        if raft.role != LEADER:
            self._outgoing.clear()
            return []
        wanted = [
            node
            for node in raft.peers
            if node in raft.connected_nodes
            and node not in self._outgoing
            and self._followers.progress(node).awaits_snapshot
        ]
        for node in wanted:
            self._outgoing[node] = applied_index
        return [SnapshotWanted(raft.group, int(node.id)) for node in wanted]

    def on_sent(self, replica: ReplicaId) -> None:
        """It arrived or it failed: an append finds out where the follower is now."""
        if self._outgoing.pop(Node(replica), None) is not None:
            self._followers.ask_again(Node(replica))

    # ---- follower: one arrived -------------------------------------------------------------------

    def install(self, arrived: SnapshotArrived) -> bool:
        """True when the generation is to be live: the write for it is in the journal.

        Its state was committed whoever sent it, so the sender's term decides nothing. It replaces
        the log only where that does not hold its last entry. Where it does, all of the snapshot is
        in the log already, and the log stays, with what lies behind: that may be acknowledged.
        """
        raft, base = self._raft, arrived.base
        if arrived.generation <= raft.journal.burnt_generation:
            return False  # begun for an earlier life of this replica: it proves nothing of this one
        installed = False
        if base.index > raft.commit_index:
            raft.commit_index = base.index
            installed = raft.journal.term(base.index) != base.term
        if installed:
            raft.journal.install(arrived.generation, base, arrived.digest)
            raft.skip_applied(base.index)
        if raft.role != LEADER:
            self._appends.accept(Node(arrived.sender), base.index)
        return installed
