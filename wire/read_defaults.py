"""The definition of a default read, on which nodes and routers must agree."""

from __future__ import annotations

from mailraft.v1 import cluster_pb2, common_pb2

_SESSION_DEFAULTS = (common_pb2.CONSISTENCY_UNSPECIFIED, common_pb2.CONSISTENCY_SESSION)


def is_default_read(options: common_pb2.ReadOptions, policy: cluster_pb2.LevelPolicy) -> bool:
    """Return whether a read gets SESSION from the cluster, and names no state and no replica."""
    return (
        not (options.consistency or options.min_state or options.require_replica)
        and policy.default_consistency in _SESSION_DEFAULTS
    )
