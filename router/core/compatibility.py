"""Adapts requests to a cluster that may still have nodes of an earlier release."""

from __future__ import annotations

from typing import Any

from mailraft.router.core.table import ClusterTopology
from mailraft.v1 import cluster_pb2, common_pb2
from mailraft.wire import feature_levels


def replace_unsupported_level(
    request: Any,
    topology: ClusterTopology,
    capabilities: cluster_pb2.GetCapabilitiesResponse | None,
) -> None:
    """Change a LEASE read to LINEARIZABLE, which is stronger, if a node might reject LEASE.

    A client that sends its requests through routers has no real cluster map, so `capabilities`
    supplies its feature level.
    """
    needed = feature_levels.LEASE_READS
    if topology.feature_level >= needed or (capabilities and capabilities.feature_level >= needed):
        return
    options = getattr(request, "read_options", None)
    if options is not None and options.consistency == common_pb2.CONSISTENCY_LEASE:
        options.consistency = common_pb2.CONSISTENCY_LINEARIZABLE
