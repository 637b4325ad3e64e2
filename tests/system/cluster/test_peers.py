"""Only the holder of a node's certificate can act as that node."""

from __future__ import annotations

from collections.abc import AsyncIterator

import grpc
import pytest

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.internal.v1 import (
    audit_service_pb2,
    audit_service_pb2_grpc,
    peer_service_pb2,
    peer_service_pb2_grpc,
    raft_pb2,
    snapshot_pb2,
)
from mailraft.wire.credentials import open_channel

DEADLINE_S = 10.0


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_node_identity_requires_that_nodes_certificate(cluster: LocalCluster) -> None:
    """The certificate of a client, router, admin or other node cannot open a stream as node 2."""
    for name in ("client", "router", "admin", "node-3"):
        async with open_channel(cluster.address_of(1), cluster.credentials(name)) as channel:
            stub = peer_service_pb2_grpc.PeerServiceStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as rejected:
                await stub.Exchange(_hello(cluster), timeout=DEADLINE_S)
            assert rejected.value.code() == grpc.StatusCode.PERMISSION_DENIED, name
            expected = "not that of node 2" if name == "node-3" else "may not call"
            assert expected in (rejected.value.details() or "")
            with pytest.raises(grpc.aio.AioRpcError) as rejected:
                await anext(aiter(stub.InstallSnapshot(_offer(cluster), timeout=DEADLINE_S)))
            assert rejected.value.code() == grpc.StatusCode.PERMISSION_DENIED, name
            with pytest.raises(grpc.aio.AioRpcError) as rejected:
                await stub.GetDigests(_digest_request(cluster), timeout=DEADLINE_S)
            assert rejected.value.code() == grpc.StatusCode.PERMISSION_DENIED, name
    async with open_channel(cluster.address_of(1), cluster.credentials("node-2")) as channel:
        response = await peer_service_pb2_grpc.PeerServiceStub(channel).GetDigests(
            _digest_request(cluster), timeout=DEADLINE_S
        )
        assert [each.group for each in response.replicas] == [1]
        assert response.replicas[0].digests


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_only_an_administrator_audits(cluster: LocalCluster) -> None:
    """Clients, routers and nodes are not allowed to start an audit of a node's stored bodies."""
    request = audit_service_pb2.AuditBodiesRequest(group=1)
    for name in ("client", "router", "node-1", "node-2"):
        async with open_channel(cluster.address_of(1), cluster.credentials(name)) as channel:
            stub = audit_service_pb2_grpc.AuditServiceStub(channel)
            with pytest.raises(grpc.aio.AioRpcError) as rejected:
                await anext(aiter(stub.AuditBodies(request, timeout=DEADLINE_S)))
            assert rejected.value.code() == grpc.StatusCode.PERMISSION_DENIED, name
    async with open_channel(cluster.address_of(1), cluster.credentials("admin")) as channel:
        stub = audit_service_pb2_grpc.AuditServiceStub(channel)
        response = [page async for page in stub.AuditBodies(request, timeout=DEADLINE_S)]
        assert response[-1].complete
        absent = audit_service_pb2.AuditBodiesRequest(group=999)
        with pytest.raises(grpc.aio.AioRpcError) as rejected:
            await anext(aiter(stub.AuditBodies(absent, timeout=DEADLINE_S)))
        assert rejected.value.code() == grpc.StatusCode.NOT_FOUND


def _digest_request(cluster: LocalCluster) -> peer_service_pb2.GetDigestsRequest:
    return peer_service_pb2.GetDigestsRequest(
        cluster_id=cluster.map.cluster_id, from_node=2, to_node=1, groups=[1]
    )


async def _hello(cluster: LocalCluster) -> AsyncIterator[raft_pb2.ExchangeRequest]:
    hello = raft_pb2.Hello(
        cluster_id=cluster.map.cluster_id, from_node=2, to_node=1, session=1 << 62
    )
    yield raft_pb2.ExchangeRequest(hello=hello)


async def _offer(cluster: LocalCluster) -> AsyncIterator[snapshot_pb2.InstallSnapshotRequest]:
    offer = snapshot_pb2.SnapshotOffer(
        cluster_id=cluster.map.cluster_id, from_node=2, to_node=1, group=1
    )
    yield snapshot_pb2.InstallSnapshotRequest(offer=offer)
