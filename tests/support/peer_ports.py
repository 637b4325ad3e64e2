"""Helpers that greet the peer port of a test node, and that read the transports of a cluster."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from mailraft.cluster.control.topology.addresses import split_address
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops import metrics
from mailraft.internal.v1 import peer_service_pb2, raft_pb2
from mailraft.node.peers.framing import encode_frame
from mailraft.wire import feature_levels
from mailraft.wire.credentials import TARGET_NAME

DEADLINE_S = 45.0  # This is longer than the longest pause between two attempts to reach a port.


def encode_hello(cluster_id: str, from_node: int, to_node: int, level: int = 0) -> bytes:
    """Return the first frame of a framed stream, by default with this tree's feature level."""
    hello = raft_pb2.Hello(
        cluster_id=cluster_id,
        from_node=from_node,
        to_node=to_node,
        session=1,
        feature_level=level or feature_levels.LEVEL,
    )
    return encode_frame(raft_pb2.ExchangeRequest(hello=hello).SerializeToString())


@asynccontextmanager
async def connect(
    address: str, tls: ssl.SSLContext | None
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Open a connection to a peer port, and abort it afterwards."""
    name = TARGET_NAME if tls is not None else None
    reader, writer = await asyncio.open_connection(
        *split_address(address), ssl=tls, server_hostname=name
    )
    try:
        yield reader, writer
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()


async def read_reply(reader: asyncio.StreamReader) -> peer_service_pb2.HelloReply:
    """Read the reply to a Hello."""
    size_bytes = int.from_bytes(await reader.readexactly(4))
    return peer_service_pb2.HelloReply.FromString(await reader.readexactly(size_bytes))


async def greet(address: str, tls: ssl.SSLContext | None, first: bytes) -> str:
    """Send the first bytes of a stream; return "accepted", "disconnected" or the rejection."""
    try:
        async with connect(address, tls) as (reader, writer):
            writer.write(first)
            return (await read_reply(reader)).rejection or "accepted"
    except OSError, asyncio.IncompleteReadError:
        return "disconnected"


async def read_transports(cluster: LocalCluster, node: int) -> dict[str, tuple[str, str]]:
    """Return the transport and the reason that a node reports for each peer, by name."""
    scrape = await metrics.scrape(cluster.metrics_address(f"n{node}"))
    series = map(dict, scrape.samples.get("mailraft_peer_transport", {}))
    return {each["peer"]: (each["transport"], each["reason"]) for each in series}


async def wait_until_framed(cluster: LocalCluster) -> None:
    """Wait until every node sends to every other node over a framed stream."""
    try:
        async with asyncio.timeout(DEADLINE_S):
            for node in cluster.nodes:
                peers = set(cluster.nodes) - {node}
                framed = {f"n{each}": ("framed", "connected") for each in peers}
                while await read_transports(cluster, node) != framed:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
    except TimeoutError as error:
        for node in cluster.nodes:
            error.add_note(f"the links of n{node}: {await read_transports(cluster, node)}")
        raise


async def wait_until_cut_off(cluster: LocalCluster, node: int) -> None:
    """Wait until a node neither sends Raft messages nor is sent any."""
    down = ("none", "down")
    async with asyncio.timeout(DEADLINE_S):
        for other in set(cluster.nodes) - {node}:
            for sender, receiver in ((node, other), (other, node)):
                while (await read_transports(cluster, sender))[f"n{receiver}"] != down:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
