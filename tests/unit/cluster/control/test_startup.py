"""A node with an empty or outdated data directory never serves beside its real cluster."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace

import grpc
import pytest
from prometheus_client import CollectorRegistry
from tests.unit.node.test_catching_up import serving, with_epoch

from mailraft.client import AsyncClient
from mailraft.cluster.control import rejoin_signal, second_cluster, startup
from mailraft.cluster.control.member import ClusterMember
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import NotReadyError, SecondClusterError, SettingsError
from mailraft.cluster.local import ports
from mailraft.cluster.ops.cluster_init import initialize_cluster
from mailraft.internal.v1 import peer_service_pb2_grpc, raft_pb2
from mailraft.internal.v1.seed_service_pb2 import InitClusterRequest
from mailraft.node.common.interfaces import replica_id
from mailraft.node.peers.unknown_callers import UnknownCallers
from mailraft.node.server import NodeOptions
from mailraft.v1 import cluster_pb2
from mailraft.wire.credentials import Insecure
from three_nodes import wait_until


def build_node(number, address):
    """Return an active node on a host of its own."""
    name = f"n{number}"
    return cluster_pb2.Node(
        id=number,
        name=name,
        host=name,
        address=address,
        weight_milli=1000,
        state="NODE_STATE_ACTIVE",
    )


class FirstNode:
    """Node 1 with its first map, and the map of the same cluster after it has grown."""

    def __init__(self, directory):
        self.directory = directory
        addresses = [f"127.0.0.1:{port}" for port in ports.choose(3)]
        self.address = addresses[0]
        self.first = mapfile.make([build_node(1, self.address)], 1)
        self.joined = with_epoch(self.first, 5)
        for number in (2, 3):
            self.joined.nodes.append(build_node(number, addresses[number - 1]))
        self.grown = with_epoch(self.joined, 9)
        for shard in (self.grown.meta, *self.grown.shards):
            shard.configuration_version += 4
            for number in (2, 3):
                replica = replica_id(number, shard.id + 10)
                shard.replicas.add(node_id=number, replica_id=replica, role=shard.replicas[0].role)
        self.member = None
        self.calling = None

    async def start(self, state, cluster_map=None):
        options = NodeOptions(
            self.directory, self.address, Insecure(), registry=CollectorRegistry()
        )
        self.maps = ClusterMaps(cluster_map or self.first, 1)
        self.member = ClusterMember(options, self.maps, state)
        await self.member.start()

    async def stop(self):
        await self.member.stop(0)

    @property
    def store(self):
        return self.member._node._store

    def call_from(self, address):
        """Let node 2 call repeatedly, as its link does."""
        hello = {"cluster_id": self.first.cluster_id, "from_node": 2, "to_node": 1}
        frame = raft_pb2.ExchangeRequest(hello=hello | {"from_address": address})

        async def call():
            while True:
                async with grpc.aio.insecure_channel(self.address) as channel:
                    with suppress(grpc.aio.AioRpcError):
                        await peer_service_pb2_grpc.PeerServiceStub(channel).Exchange([frame])
                await asyncio.sleep(0.02)

        self.calling = asyncio.create_task(call())


@pytest.fixture
async def node(tmp_path):
    """Yield a first node that has not started."""
    first = FirstNode(tmp_path / "data")
    yield first
    if first.calling is not None:
        first.calling.cancel()
        await asyncio.wait([first.calling])
    if first.member is not None:
        await first.stop()


async def test_an_empty_node_joins_the_node_that_calls_it(node):
    """It opens its replicas with the current members, and without a vote."""
    async with serving(node.grown) as peer:
        node.call_from(peer)
        await node.start("auto")
    assert node.maps.epoch == node.grown.epoch
    assert node.store.load(1).rejoining


async def test_a_node_that_nobody_calls_begins_a_cluster(node, monkeypatch):
    """The first start needs no further command, unless the setting forbids it."""
    monkeypatch.setattr(startup, "LISTEN_S", 0)
    monkeypatch.setattr(startup, "SEARCH_S_MAX", 0)
    with pytest.raises(NotReadyError, match="initial_cluster_state"):
        await node.start("existing")
    await node.start("auto")
    await wait_until(node.member._node.list_sole_groups)


async def test_a_node_with_a_map_file_is_no_seed(node, monkeypatch):
    """`mailraft cluster init` says so instead of waiting."""
    monkeypatch.setattr("mailraft.cluster.control.seeds.probing.PROBE_TIMEOUT_S", 30)
    await node.start("new")
    with pytest.raises(SettingsError, match="not a node with the setting `join`"):
        await initialize_cluster([node.address], Insecure(), InitClusterRequest(), 0)


async def test_a_caller_without_a_map_prevents_the_start(node, monkeypatch):
    """A node of release 0.6.0 names no address, but shows that the cluster exists."""
    callers = UnknownCallers(None)
    callers.addresses[2] = ""
    monkeypatch.setattr("mailraft.node.peers.unknown_callers.UnknownCallers", lambda _: callers)
    monkeypatch.setattr(startup, "LISTEN_S", 0)
    monkeypatch.setattr(startup, "SEARCH_S_MAX", 0)
    with pytest.raises(NotReadyError, match="node 2 has called"):
        await node.start("auto")
    assert not node.directory.exists()


async def test_the_only_holder_of_the_mail_does_not_start_empty(node):
    """It would report every account as unknown."""
    async with serving(node.joined) as peer:
        node.call_from(peer)
        with pytest.raises(SecondClusterError, match="only copy"):
            await node.start("auto")


async def test_a_late_call_stops_the_second_cluster(node):
    """The node exits, and keeps its data without ever serving it again."""
    await node.start("new")
    async with serving(node.grown) as peer:
        node.call_from(peer)
        with pytest.raises(SecondClusterError):
            await asyncio.wait_for(node.member.failed, 30)
    await node.stop()
    with pytest.raises(SecondClusterError, match="may contain mail"):
        await node.start("new")


async def test_only_a_later_configuration_is_proof(node):
    """Neither an edited map file nor a forced recovery stops a node."""
    versions = {1: node.first.shards[0].configuration_version}
    assert second_cluster._is_ahead(node.grown, versions)
    assert not second_cluster._is_ahead(node.joined, versions)
    node.grown.shards[0].configuration_version += 1 << 48
    assert not second_cluster._is_ahead(node.grown, versions)


@pytest.mark.parametrize(
    ("cluster", "target", "name"), [("b", 1, b"node-2"), ("a", 3, b"node-2"), ("a", 1, b"client")]
)
def test_other_callers_are_ignored(cluster, target, name):
    """Only a node of this cluster that means to call this node can keep it from starting."""
    callers = UnknownCallers(SimpleNamespace(cluster_id="a", node=1))
    callers.record(raft_pb2.Hello(cluster_id=cluster, from_node=2, to_node=target), [name])
    assert not callers.addresses


@pytest.mark.parametrize("has_grown", [False, True])
async def test_an_old_copy_keeps_its_data_and_loses_its_vote(node, has_grown):
    """Only a replica without other voters continues at once."""
    await node.start("new")
    async with AsyncClient(node.address, insecure=True) as client:
        await client.create_account("anna")
    applied = node.store.applied(1)[0]
    await node.stop()
    rejoin_signal.create(node.directory)
    await node.start("new", node.grown if has_grown else node.first)
    assert not rejoin_signal.is_set(node.directory)
    assert node.store.applied(1)[0] >= applied
    assert [node.store.load(group).rejoining for group in (0, 1)] == [has_grown] * 2


async def test_a_voter_that_an_outdated_map_omitted_rejoins(node):
    """A node may have started with an old map, in which that replica did not exist yet."""
    before = with_epoch(node.grown, 8)
    del before.shards[0].replicas[0]
    await node.start("new", before)
    node.maps.install(node.grown)
    await wait_until(lambda: 1 in dict(node.store.groups()))
    assert node.store.load(1).rejoining
