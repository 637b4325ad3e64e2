"""A starting node fetches the newest cluster map from its peers before it serves anything."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
from prometheus_client import CollectorRegistry

from mailraft.cluster.control.map_follower import MapFollower
from mailraft.cluster.control.member import ClusterMember
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import TooOldError
from mailraft.cluster.ops.certs import authority
from mailraft.node.server import NodeOptions
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire.credentials import Credentials, Insecure
from meta_driver import REMOVED, make_initial_map


class FakePeer(cluster_pb2_grpc.ClusterServiceServicer):
    """A fake peer node that serves a fixed cluster map."""

    def __init__(self, cluster_map: cluster_pb2.ClusterMap, *, hangs: bool) -> None:
        self.cluster_map, self._hangs = cluster_map, hangs

    async def GetClusterMap(
        self, request: cluster_pb2.GetClusterMapRequest, context: Any
    ) -> cluster_pb2.GetClusterMapResponse:
        if self._hangs:
            await asyncio.Event().wait()
        if request.known_epoch == self.cluster_map.epoch:
            hints = {"cluster_id": self.cluster_map.cluster_id, "epoch": request.known_epoch}
            return cluster_pb2.GetClusterMapResponse(map=hints)
        return cluster_pb2.GetClusterMapResponse(map=self.cluster_map)


@asynccontextmanager
async def serving(
    cluster_map: cluster_pb2.ClusterMap, *, hangs: bool = False
) -> AsyncIterator[str]:
    """Run a fake peer that serves the given cluster map, and yield its address."""
    server = grpc.aio.server()
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(
        FakePeer(cluster_map, hangs=hangs),  # type: ignore[abstract]  # no other method is called
        server,
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


def with_epoch(cluster_map: cluster_pb2.ClusterMap, epoch: int) -> cluster_pb2.ClusterMap:
    """Return a copy of a cluster map with another epoch."""
    copy = cluster_pb2.ClusterMap()
    copy.CopyFrom(cluster_map)
    copy.epoch = epoch
    return copy


async def catch_up(maps: ClusterMaps) -> list[TooOldError | None]:
    """Let node 1 fetch the cluster map, and return the results of its `ended` callbacks."""
    ended: list[TooOldError | None] = []
    follower = MapFollower(maps, Insecure(), on_exit=ended.append)
    await follower.catch_up()
    return ended


async def test_the_newest_map_of_all_responding_peers_is_installed() -> None:
    """The newest map wins, and a peer that is down or never responds does not block startup."""
    first = make_initial_map(count=5)
    async with (
        serving(with_epoch(first, 7)) as one,
        serving(with_epoch(first, 9)) as other,
        serving(with_epoch(first, 11), hangs=True) as hung,
    ):
        for node, address in zip(first.nodes[1:], (one, other, hung, "127.0.0.1:1"), strict=True):
            node.address = address
        maps = ClusterMaps(first, 1)
        assert not await catch_up(maps)
        assert maps.epoch == 9


async def test_a_node_that_has_lost_its_store_learns_the_feature_level() -> None:
    """Its saved map has the newest epoch but no level, and so has that of another damaged node."""
    current = make_initial_map(count=3)
    current.feature_level = 8
    saved = with_epoch(current, current.epoch)
    saved.ClearField("feature_level")
    async with serving(saved) as damaged, serving(current) as intact:
        saved.nodes[1].address = damaged
        saved.nodes[2].address = intact
        maps = ClusterMaps(saved, 1)
        assert not await catch_up(maps)
    assert maps.feature_level == 8
    assert not maps.install(current)
    assert maps.install(with_epoch(saved, saved.epoch + 1))
    assert maps.feature_level == 8


async def test_a_node_that_was_removed_while_down_does_not_start() -> None:
    """A node that learns that it has left the cluster ends without serving its data."""
    first = make_initial_map(count=2)
    newer = with_epoch(first, 8)
    newer.nodes[0].state = REMOVED
    async with serving(newer) as other:
        first.nodes[1].address = other
        assert await catch_up(ClusterMaps(first, 1)) == [None]


async def test_without_reachable_peers_a_node_starts_with_its_own_map() -> None:
    """A node keeps its own map if no peer responds, as when all nodes start at once."""
    first = make_initial_map(count=2)
    first.nodes[1].address = "127.0.0.1:1"
    maps = ClusterMaps(first, 1)
    assert not await catch_up(maps)
    assert maps.epoch == first.epoch


async def test_the_process_of_a_removed_node_exits_cleanly(tmp_path: Path) -> None:
    """A removed node opens neither its data directory nor its port, and reports no error."""
    first = make_initial_map(count=2)
    newer = with_epoch(first, 8)
    newer.nodes[0].state = REMOVED
    async with serving(newer) as other:
        first.nodes[1].address = other
        options = NodeOptions(
            data_dir=tmp_path / "data",
            listen_address="127.0.0.1:0",
            credentials=Insecure(),
            registry=CollectorRegistry(),
        )
        member = ClusterMember(options, ClusterMaps(first, 1))
        await member.start()
        await member.failed  # This completes without an error.
        await member.stop(0.1)
    assert not (tmp_path / "data").exists()


async def test_a_renewal_does_not_fail_the_watch_of_a_peer(tmp_path: Path) -> None:
    """A failed round would stop the node. A peer that refuses it is called twice a second."""
    authority.ensure(tmp_path, authority.names_of([1]))
    cluster_map = make_initial_map()
    async with serving(cluster_map) as without_tls:
        for node in cluster_map.nodes[1:]:
            node.address = without_tls
        credentials = Credentials(tmp_path, "node-1")
        follower = MapFollower(ClusterMaps(cluster_map, 1), credentials, on_exit=mock.Mock())
        _, watch, _ = follower.declare_tasks(mock.Mock(), mock.Mock(), mock.Mock())
        await watch.run_round()
        (tmp_path / "node-1.pem").rename(tmp_path / "node-1.pem.old")
        await watch.run_round()
