"""The rules by which a simulated witness skips, discards and hands over its log."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from tests.sim.disasters.nodes import GROUP, SimulatedNode

from mailraft.node.common.interfaces import DiscardLog, LogBase, ReplicaId, TruncateLog, is_witness
from mailraft.node.consensus.raft import Raft

if TYPE_CHECKING:
    from tests.sim.disasters.cluster import SimulatedCluster


class WitnessLogs:
    """Tracks what the leader knows about the full voters, and trims the witnesses' logs."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.match_indexes: dict[ReplicaId, int] = {}

    def record_match(self, node: SimulatedNode) -> None:
        """Record that a member's whole log matches the leader's and is durable."""
        self.match_indexes[node.replica.replica] = node.log_end[1] if node.is_voting else 0

    def discard(self, witness: SimulatedNode) -> None:
        """Let a witness discard the entries that every full voter has."""
        index = min(self._compute_replicated_index(), witness.commit)
        if index > witness.store.log_range(GROUP)[0]:
            witness.store.write([DiscardLog(GROUP, self._build_base(witness, index))])

    def skip(self, witness: SimulatedNode) -> bool:
        """Restart a witness's log after the entries that the leader does not send it.

        Return False if the witness is rejoining and must wait for the full voters instead.
        """
        leader, replicated = self._cluster.leader, self._compute_replicated_index()
        assert leader is not None
        index = max(leader.store.log_range(GROUP)[0], replicated)
        if index <= witness.commit or witness.term_at(index) == leader.term_at(index):
            return True
        if not witness.is_voting and index > replicated:
            return False
        base = self._build_base(leader, index)
        witness.store.write([TruncateLog(GROUP, index + 1), DiscardLog(GROUP, base)])
        witness.commit = index
        return True

    def _build_base(self, node: SimulatedNode, index: int) -> LogBase:
        term = node.term_at(index)
        assert term is not None
        return LogBase(index, term, self._cluster.configuration)

    def _compute_replicated_index(self) -> int:
        """Apply the product's rule to the simulated leader's view of the voters."""
        cluster = self._cluster
        assert cluster.leader is not None
        self.record_match(cluster.leader)
        raft: Any = SimpleNamespace(
            commit_index=cluster.leader.commit,
            list_full_voters=lambda: [v for v in cluster.configuration.voters if not is_witness(v)],
            get_durable_index=lambda voter: self.match_indexes.get(voter, 0),
        )
        return Raft.compute_replicated_index(raft)
