"""Narrows the choice of leaders to the zones of the cluster setting `leader_zones`.

- A group is led outside these zones only while none of its replicas in them is ready to lead.
- A node that has failed receives leaderships only after it has been healthy for RECOVERY_S, unless
  a leader must leave its node. Otherwise each crash of a restart loop would cause an election.
"""

from __future__ import annotations

from collections.abc import Set

from mailraft.cluster.control import voters
from mailraft.cluster.control.observed import ClusterObservation
from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import get_node_number
from mailraft.node.peers.clocks import SKEW_MS_MAX

RECOVERY_S = 15.0


def is_fit_to_lead(observed: ClusterObservation, node: int) -> bool:
    """Return whether a node responds, and has neither a wrong clock nor a full or slow disk."""
    return accepts_writes(observed, node) and not observed.has_slow_disk(node)


def accepts_writes(observed: ClusterObservation, node: int) -> bool:
    """Return whether a node responds, and has neither a wrong clock nor a full disk."""
    return (
        observed.is_reachable(node)
        and abs(observed.reports[node].clock_ahead_ms) <= SKEW_MS_MAX
        and not observed.reports[node].disk_full
    )


def narrow_candidates(
    observed: ClusterObservation,
    leader: control_pb2.ReplicaReport,
    candidates: tuple[int, ...],
    accepting: Set[int],
) -> tuple[int, ...]:
    """Return those candidates that should lead a group, in their original order.

    `candidates` starts with the leader's node. `accepting` has the nodes that may lead at all.
    """
    if not observed.map.policy.leader_zones:
        return candidates
    excluded = {
        get_node_number(each)
        for each in leader.configuration.voters
        if voters.find_problem(observed, leader.group, each) is not None
    }
    if candidates[0] in accepting:
        excluded |= observed.trends.recovering_nodes
    excluded.discard(candidates[0])
    ready = tuple(node for node in candidates if node not in excluded)
    preferred = [node for node in ready if node in observed.preferred_nodes and node in accepting]
    return tuple(preferred) or ready
