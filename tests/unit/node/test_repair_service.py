"""Nodes call each other's RepairService, and treat a failed call as no answer."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest
from tests.unit.node.repair_model import BODIES, RECENT, RepairNode

from engine_machines import GROUP
from mailraft.internal.v1 import repair_pb2, repair_pb2_grpc
from mailraft.node.repair import peers
from mailraft.node.repair.peers import OlderPeerError, RepairClient
from mailraft.node.repair.service import RepairService
from mailraft.wire.channels import ChannelCache
from mailraft.wire.credentials import Insecure
from waiting import DEADLINE_S


def build_view(node, address="", cluster_id="c1"):
    """Return the view of one of two nodes. Only node 2 has an address."""
    nodes = [SimpleNamespace(node=1, address=""), SimpleNamespace(node=2, address=address)]
    return SimpleNamespace(node=node, cluster_id=cluster_id, peers=lambda: nodes)


def build_service():
    """Return the service of node 2, whose replies name the node that has asked."""

    def answer(node, groups):
        replies = [repair_pb2.RebuildReply(group=each, replica=node) for each in groups]
        return repair_pb2.RequestRebuildResponse(replies=replies)

    repairs = SimpleNamespace(body_finder=RepairNode(2).finder, answer=answer)
    return RepairService(build_view(2), repairs)


class StalledService(repair_pb2_grpc.RepairServiceServicer):
    async def ReadBodies(self, _request, _context):
        await asyncio.Event().wait()

    RequestRebuild = ReadBodies


@asynccontextmanager
async def connect(service, cluster_id="c1"):
    """Serve as node 2, and yield the client of node 1."""
    server = grpc.aio.server()
    if service is not None:
        repair_pb2_grpc.add_RepairServiceServicer_to_server(service, server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    channels = ChannelCache(Insecure())
    try:
        async with asyncio.timeout(DEADLINE_S):
            yield RepairClient(build_view(1, f"127.0.0.1:{port}", cluster_id), channels)
    finally:
        await channels.close()
        await server.stop(None)


async def test_a_peer_supplies_bodies_and_answers_for_its_replicas(monkeypatch):
    """A node that is not in the map gives no answer."""
    monkeypatch.setattr(peers, "REBUILD_TIMEOUT_S", DEADLINE_S)
    async with connect(build_service()) as client:
        assert client.list_nodes() == [2]
        response = await client.read_bodies(2, GROUP, [RECENT], DEADLINE_S)
        assert [each.stored for each in response.copies] == [BODIES[RECENT]]
        response = await client.request_rebuild(2, [GROUP])
        assert list(response.replies) == [repair_pb2.RebuildReply(group=GROUP, replica=1)]
        assert await client.read_bodies(3, GROUP, [RECENT], DEADLINE_S) is None
        assert await client.request_rebuild(3, [GROUP]) is None


async def test_a_node_of_another_cluster_gets_nothing():
    """It must neither read mail nor give up its replica."""
    async with connect(build_service(), cluster_id="c2") as client:
        assert await client.read_bodies(2, GROUP, [RECENT], DEADLINE_S) is None
        assert await client.request_rebuild(2, [GROUP]) is None


async def test_a_stalled_peer_gives_no_answer(monkeypatch):
    """Each call has a deadline."""
    monkeypatch.setattr(peers, "REBUILD_TIMEOUT_S", 0.01)
    async with connect(StalledService()) as client:
        assert await client.read_bodies(2, GROUP, [RECENT], 0.01) is None
        assert await client.request_rebuild(2, [GROUP]) is None


async def test_an_older_peer_is_not_taken_for_a_silent_one(monkeypatch):
    """It will never answer, so the caller must decide in another way."""
    monkeypatch.setattr(peers, "REBUILD_TIMEOUT_S", DEADLINE_S)
    async with connect(None) as client:
        with pytest.raises(OlderPeerError):
            await client.request_rebuild(2, [GROUP])
