"""Tests that a router relays calls to a named node without giving the caller any further right."""

from __future__ import annotations

from pathlib import Path

from mailraft.cluster.ops.nodes import NodePool
from mailraft.node.peers.framing import PEER_MESSAGE_BYTES_MAX
from mailraft.router.server.node_calls import RELAYED_METHODS, RESPONSE_MAX_BYTES
from mailraft.v1 import cluster_pb2
from mailraft.v1.cluster_pb2_grpc import ClusterServiceStub
from mailraft.wire import errors, relay
from mailraft.wire.credentials import Credentials, open_channel
from mailraft.wire.server import access
from two_ports import ServingPorts, probe_rpc, serve_node_and_router

HOT_NAMED = "/mailraft.internal.v1.InspectService/HotNamed"
NODE_1 = (relay.NODE_KEY, "1")


async def call(
    ports: ServingPorts, name: str, path: str, *metadata: tuple[str, str], at: str = "router"
) -> str:
    """Make a relayed call with a certificate, and return its status."""
    async with open_channel(ports.addresses[at], Credentials(ports.certs, name)) as channel:
        return await probe_rpc(channel, relay.add_prefix(path), *metadata, within_s=30)


def test_the_relayed_methods() -> None:
    """Methods between peers and those for mail are not relayed, and every response fits."""
    for path in RELAYED_METHODS:
        assert access.Role.OPERATOR in access.TABLE[path]
        assert access.Role.SERVICE not in access.TABLE[path] or ".ClusterService/" in path
    assert RESPONSE_MAX_BYTES >= PEER_MESSAGE_BYTES_MAX


async def test_the_caller_keeps_its_identity(tmp_path: Path) -> None:
    """The caller's own role decides, and the audit logs name the caller and the method itself."""
    async with serve_node_and_router(tmp_path) as ports:
        assert await call(ports, "admin", HOT_NAMED, NODE_1) == "OK"
        claim = (access.PRINCIPAL_KEY, "operator/admin")
        for name in ("auditor", "client", "node-1"):
            for metadata in ((NODE_1,), (NODE_1, claim, *access.FORWARDED_METADATA)):
                status = await call(ports, name, HOT_NAMED, *metadata)
                assert status.startswith("PERMISSION_DENIED")
        peer_method = "/mailraft.internal.v1.PeerService/GetDigests"
        assert (await call(ports, "node-1", peer_method, NODE_1)).startswith("UNIMPLEMENTED")
    [at_node] = ports.read_audit_log("node")
    for entry in (at_node, ports.read_audit_log("router")[0]):
        assert (entry["caller"], entry["method"]) == ("operator/admin", HOT_NAMED[1:])


async def test_only_the_named_node_responds(tmp_path: Path) -> None:
    """A call must name one node of the map, and receives that node's own error."""
    async with serve_node_and_router(tmp_path) as ports:
        for values in ((), ("",), ("-1",), ("1", "1"), ("1" * 5000,), (ports.addresses["node"],)):
            metadata = [(relay.NODE_KEY, each) for each in values]
            assert (await call(ports, "admin", HOT_NAMED, *metadata)).startswith("INVALID_ARGUMENT")
        status = await call(ports, "admin", HOT_NAMED, (relay.NODE_KEY, "2"))
        assert status.startswith("FAILED_PRECONDITION")
        assert "has no node 2" in status
        assert (await call(ports, "admin", HOT_NAMED, NODE_1, at="node")).startswith(
            "UNIMPLEMENTED"
        )

        request = cluster_pb2.GetShardRequest(shard=99)
        credentials = relay.RelayedCredentials(
            ports.addresses["router"], Credentials(ports.certs, "admin")
        )
        async with NodePool(
            cluster_pb2.ClusterMap(nodes=[cluster_pb2.Node(id=1)]), credentials
        ) as pool:
            results = await pool.call_all(
                lambda node: ClusterServiceStub(pool.channel(node)).GetShard(request, timeout=30)
            )
        assert isinstance(results.errors[1], errors.ShardNotFoundError)
