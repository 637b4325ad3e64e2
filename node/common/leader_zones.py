"""Determines the nodes that the cluster setting `leader_zones` prefers as leaders.

An ordered list could not balance leaders over two near zones, and each further rank would delay an
election. Forbidding other zones to lead would stop a shard whose only current replica is there.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mailraft.v1 import cluster_pb2

# The maps of release 0.1.0 have no states.
_ACTIVE_STATES = (cluster_pb2.NODE_STATE_UNSPECIFIED, cluster_pb2.NODE_STATE_ACTIVE)


def list_preferred_nodes(cluster_map: cluster_pb2.ClusterMap) -> frozenset[int]:
    """Return the active nodes of the leader zones, except for those that never lead a shard."""
    zones = set(cluster_map.policy.leader_zones)
    return frozenset(
        node.id
        for node in cluster_map.nodes
        if node.zone in zones
        and node.state in _ACTIVE_STATES
        and node.weight_milli
        and not node.witness
    )


def describe_unknown_zones(nodes: Iterable[cluster_pb2.Node], zones: Sequence[str]) -> str:
    """Return a message about the leader zones in which no node can lead, or "" if none exist."""
    known = {
        node.zone
        for node in nodes
        if node.zone and node.state != cluster_pb2.NODE_STATE_REMOVED and not node.witness
    }
    unknown = [zone for zone in zones if zone not in known]
    if not unknown:
        return ""
    problem = f"leader_zones names {', '.join(unknown)}, where there is no node that can lead"
    if not known:
        return f"{problem}; no such node has a zone"
    return f"{problem}; the possible zones are {', '.join(sorted(known))}"
