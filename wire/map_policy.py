"""The response to GetClusterMap with `policy_only`, which nodes, routers and clients all build."""

from __future__ import annotations

from mailraft.v1 import cluster_pb2


def build_policy_response(current: cluster_pb2.ClusterMap) -> cluster_pb2.GetClusterMapResponse:
    """Return the part of a cluster map whose size does not depend on the nodes and shards."""
    reduced = cluster_pb2.ClusterMap(
        cluster_id=current.cluster_id,
        epoch=current.epoch,
        feature_level=current.feature_level,
        policy=current.policy,
    )
    if current.HasField("restore"):
        reduced.restore.SetInParent()
    return cluster_pb2.GetClusterMapResponse(map=reduced)
