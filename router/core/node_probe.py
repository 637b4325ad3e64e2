"""The rules by which a client finds out whether it reaches the nodes, or only its targets.

An outage looks the same as nodes behind a load balancer. A client that sends its calls through its
targets therefore repeats the probe for as long as it runs.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

from google.protobuf.message import Message

from mailraft.router.core.table import ClusterTopology
from mailraft.v1 import cluster_pb2

NODES_MAX = 5
TIMEOUT_S = 1.0  # Calls wait for the first probe.
# Each probe opens new connections, which takes several round trips and a name lookup.
BACKGROUND_TIMEOUT_S = 5.0
PAUSE_FIRST_S = 0.5
PAUSE_MAX_S = 30.0


class NodeProbe:
    """One round of concurrent GetClusterMap calls to some nodes. It performs no I/O."""

    def __init__(self, topology: ClusterTopology, targets: Sequence[str]) -> None:
        self._cluster_id = topology.cluster_id
        addresses = [each.address for each in topology.cluster_endpoints]
        # A client that was given the address of a node is in the network of the nodes.
        self.is_needed = set(addresses).isdisjoint(targets)
        self.addresses = random.sample(addresses, min(len(addresses), NODES_MAX))
        self.request = cluster_pb2.GetClusterMapRequest(known_epoch=topology.epoch)

    def is_from_node(self, response: Message) -> bool:
        """Return whether a node of the cluster has responded.

        In the client's network, the same address can belong to another cluster.
        """
        assert isinstance(response, cluster_pb2.GetClusterMapResponse)
        return response.map.cluster_id == self._cluster_id


def generate_pauses_s() -> Iterator[float]:
    """Yield the pause before each further probe, without end."""
    pause_s = PAUSE_FIRST_S
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
