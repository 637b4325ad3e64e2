"""The placeholder cluster map of a client that sends all its requests through routers."""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.v1 import cluster_pb2
from mailraft.wire.slots import SLOTS


def make_placeholder_map(
    targets: Sequence[str], capabilities: cluster_pb2.GetCapabilitiesResponse | None = None
) -> cluster_pb2.ClusterMap:
    """Return a map with a single shard, which every target holds and the first target leads.

    Its epoch is 0, which is older than any real map. `capabilities` supplies the cluster's default
    write acknowledgement level, which determines the timeout of writes that specify no level.
    """
    nodes = [
        cluster_pb2.Node(id=number, name=f"target-{number}", address=address)
        for number, address in enumerate(targets, start=1)
    ]
    replicas = [
        cluster_pb2.Replica(
            replica_id=node.id, node_id=node.id, role=cluster_pb2.REPLICA_ROLE_VOTER
        )
        for node in nodes
    ]
    leader = cluster_pb2.LeaderHint(node_id=1, replica_id=1)
    return cluster_pb2.ClusterMap(
        slot_count=SLOTS,
        slots=[cluster_pb2.SlotRange(first_slot=0, last_slot=SLOTS - 1)],
        shards=[cluster_pb2.Shard(replicas=replicas, leader=leader)],
        nodes=nodes,
        policy=cluster_pb2.LevelPolicy(default_ack=capabilities.default_ack)
        if capabilities is not None
        else None,
    )


def derive_capabilities(cluster_map: cluster_pb2.ClusterMap) -> cluster_pb2.GetCapabilitiesResponse:
    """Return the capabilities that a client behind routers needs, from the real map.

    Unlike GetCapabilities, this works while the routers reach no node.
    """
    return cluster_pb2.GetCapabilitiesResponse(
        feature_level=cluster_map.feature_level, default_ack=cluster_map.policy.default_ack
    )
