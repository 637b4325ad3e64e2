"""The safety properties that must hold at every moment of a history or a scenario.

The message of a PropertyError starts with the name of the property, which `make mutants` prints.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from tests.sim.disk import SimDisk

from mailraft.node.common.interfaces import Configuration, Entry, get_node_number
from mailraft.node.consensus.host import RaftHost

AppliedEntry = tuple[int, bytes]  # The term and the payload of an entry.


class PropertyError(AssertionError):
    """A property of Raft or of the store is violated. The message starts with its name."""


class SafetyMonitor:
    """Observes the leaders, commits and applied entries of all replicas, and checks safety."""

    def __init__(self) -> None:
        self.leaders: dict[tuple[int, int], int] = {}  # Maps (group, term) to the leading node.
        # Maps (group, index) to the applied entry.
        self._applied: dict[tuple[int, int], AppliedEntry] = {}
        self._last_applied: dict[int, int] = {}  # Maps each group to its highest applied index.
        self._committed: dict[tuple[int, int], int] = {}  # Maps (group, node) to its commit index.
        # Maps (group, node) to the highest term that it has revealed.
        self._terms: dict[tuple[int, int], int] = {}
        self._newest_terms: dict[int, int] = {}  # Maps each group to the term of its newest leader.
        self.checks_leases = True  # Leases are safe only if the clocks are within their bound.

    def on_leader(self, group: int, term: int, node: int) -> bool:
        """Record a leader, and check that its term has no other (election safety, Raft section
        5.2).
        """
        first = self.leaders.setdefault((group, term), node)
        self._newest_terms[group] = max(term, self._newest_terms.get(group, 0))
        if first != node:
            raise PropertyError(
                f"election safety: n{first} and n{node} lead group {group} in term {term}"
            )
        return first == node

    def check_lease(self, group: int, node: int, host: RaftHost, now: float) -> None:
        """Check that a node holds no lease, at `now` on its clock, if a newer leader exists."""
        status = host.status(group)
        if status is None or status.term >= self._newest_terms.get(group, 0):
            return
        if self.checks_leases and host.lease_index(group, now):
            raise PropertyError(
                f"lease safety: n{node} holds a lease on group {group} in term {status.term}, "
                f"although term {self._newest_terms[group]} has a leader"
            )

    def on_apply(self, group: int, entry: Entry) -> None:
        """Check that all replicas apply the same entry at an index (Raft section 5.4.3)."""
        applied = (entry.term, entry.payload)
        first = self._applied.setdefault((group, entry.index), applied)
        self._last_applied[group] = max(entry.index, self.get_last_applied(group))
        if first != applied:
            raise PropertyError(
                f"state machine safety: index {entry.index} of group {group} is {first} and "
                f"{applied}"
            )

    def get_last_applied(self, group: int) -> int:
        """Return the highest index that any replica has applied, and so may have acknowledged."""
        return self._last_applied.get(group, 1)

    def get_applied_term(self, group: int, index: int) -> int:
        return self._applied[group, index][0]

    def on_commit_learned(self, group: int, node: int, index: int) -> None:
        """Record the commit index that a follower has learned, which needs no majority check."""
        self._committed[group, node] = max(index, self._committed.get((group, node), 0))

    def on_commit(
        self,
        group: int,
        node: int,
        index: int,
        term: int,
        configuration: Configuration,
        disks: Mapping[int, SimDisk],
    ) -> None:
        """Check that an entry that a leader commits is durable on a majority of its voters."""
        if self._committed.get((group, node), 0) >= index:
            return
        self._committed[group, node] = index
        holders = [
            voter
            for voter in configuration.voters
            if disks[get_node_number(voter)].holds_durably(group, index, term)
        ]
        if 2 * len(holders) <= len(configuration.voters):
            raise PropertyError(
                f"durable majority: n{node} commits {index} of group {group} in term {term}, on "
                f"the disks of {[get_node_number(voter) for voter in holders]} only"
            )

    def on_restart(self, group: int, node: int, term: int) -> None:
        """Check that a restarted node has not lost a term that it revealed (Raft figure 2)."""
        revealed = self._terms.get((group, node), 0)
        self._committed.pop((group, node), None)
        if term < revealed:
            raise PropertyError(
                f"durable term: n{node} revealed term {revealed}, but restarted with term {term}"
            )

    def on_disk_lost(self, group: int, node: int) -> None:
        """Forget the term of a node that has lost its disk."""
        self._terms.pop((group, node), None)

    def on_term_revealed(self, group: int, node: int, term: int) -> None:
        """Record that a node has revealed a term in a vote, an acknowledgement or a
        confirmation.
        """
        self._terms[group, node] = max(term, self._terms.get((group, node), 0))

    def applied_entries(self, group: int) -> Iterator[tuple[int, bytes]]:
        """Yield the index and payload of every entry that any replica applied, in index order."""
        for (entry_group, index), (_, payload) in sorted(self._applied.items()):
            if entry_group == group:
                yield index, payload
