"""A single node in this process whose cluster is at a given feature level."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from prometheus_client import CollectorRegistry

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure


@asynccontextmanager
async def node_at_level(folder: Path, feature_level: int) -> AsyncIterator[str]:
    """Yields the node's address."""
    only = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:0", weight_milli=1000)
    cluster_map = mapfile.make([only], 1)
    cluster_map.feature_level = feature_level
    options = NodeOptions(
        data_dir=folder,
        listen_address="127.0.0.1:0",
        credentials=Insecure(),
        registry=CollectorRegistry(),
    )
    node = NodeServer(options=options, maps=ClusterMaps(cluster_map, 1))
    cluster_map.nodes[0].address = await node.start()
    try:
        yield cluster_map.nodes[0].address
    finally:
        await node.stop(0.1)
