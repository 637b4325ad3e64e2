"""Selects the round-trip times that the cluster status has for each node."""

from __future__ import annotations

import itertools

from mailraft.cluster.control.observed import ClusterObservation
from mailraft.internal.v1 import control_pb2
from mailraft.v1 import cluster_pb2

# Without a limit, the status would grow with the square of the number of nodes.
PEERS_MAX = 16


def list_round_trips(observed: ClusterObservation, node: int) -> list[cluster_pb2.PeerRoundTrip]:
    """Return the round trips from a node to its connected peers, from as many zones as possible."""
    if not observed.is_reachable(node):
        return []
    by_zone: dict[str, list[control_pb2.LinkReport]] = {}
    for link in observed.reports[node].voting.links:
        peer = observed.node(link.node_id)
        if peer is not None and link.up and link.round_trip_us:
            by_zone.setdefault(peer.zone, []).append(link)
    rounds = itertools.zip_longest(*by_zone.values())
    interleaved = (each for links in rounds for each in links if each is not None)
    return [
        cluster_pb2.PeerRoundTrip(node_id=each.node_id, round_trip_us=each.round_trip_us)
        for each in itertools.islice(interleaved, PEERS_MAX)
    ]
