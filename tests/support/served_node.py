"""A complete storage node in a separate thread, for CLI commands that run their own loop."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from prometheus_client import CollectorRegistry

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.node.server import NodeOptions, NodeServer
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure

STOP_S = 30.0


@contextmanager
def serve_node(directory: Path, feature_level: int | None = None) -> Iterator[str]:
    """Run a node without TLS on the loopback interface, and yield its address."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name="node")
    thread.start()
    only_node = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:0", weight_milli=1000)
    cluster_map = mapfile.make([only_node], 1)
    if feature_level is not None:
        cluster_map.feature_level = feature_level
    options = NodeOptions(
        data_dir=directory,
        listen_address="127.0.0.1:0",
        credentials=Insecure(),
        registry=CollectorRegistry(),
    )

    async def start() -> NodeServer:
        node = NodeServer(options=options, maps=ClusterMaps(cluster_map, 1))
        cluster_map.nodes[0].address = await node.start()
        return node

    node = asyncio.run_coroutine_threadsafe(start(), loop).result(STOP_S)
    try:
        yield cluster_map.nodes[0].address
    finally:
        asyncio.run_coroutine_threadsafe(node.stop(0.1), loop).result(STOP_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join(STOP_S)
        loop.close()
