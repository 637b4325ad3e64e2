"""Keeps a node's cluster map current, from its own replica of the meta group and from other
nodes.

The nodes that a forced recovery has abandoned may still have their former majority. They then have
leaders, watch each other's maps, and acknowledge writes until they see the recovered map. Each node
therefore also asks every peer that announces a later epoch in its heartbeats, or that is silent. A
silent peer may have removed this node, and would then never call it again.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable
from functools import partial

import grpc

from mailraft.cluster.control.meta import state
from mailraft.cluster.control.metagroup import MetaGroup
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.cluster.errors import MapFileError, TooOldError
from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.node.common.timer import NodeTimer
from mailraft.v1 import cluster_pb2, cluster_pb2_grpc
from mailraft.wire import callees, election_timeout, heartbeats
from mailraft.wire.credentials import CONNECT_MAX_MS, OWN_CONNECTION, AnyCredentials, open_channel

log = logging.getLogger(__name__)

REPLICA_CHECK_S = 1.0  # The local replica of the meta group may be created or replaced.
NO_PEERS_PAUSE_S = 30.0
LEADERLESS_S_MAX = 2.0  # Without a meta leader, another node is watched after this time.
RETRY_S = 0.5
CATCH_UP_S = 1.0  # How long startup waits for unresponsive nodes.
ASKED_PEERS_MAX = 16  # One response from the other side of a partition suffices.


class MapFollower:
    """Follows the cluster map until `run` is cancelled.

    `on_exit` is called with None when the map shows that this node was removed or replaced, or with
    a TooOldError when this version does not support the cluster's feature level.
    """

    def __init__(
        self,
        maps: ClusterMaps,
        credentials: AnyCredentials,
        *,
        on_exit: Callable[[TooOldError | None], None],
    ) -> None:
        self._maps, self._credentials = maps, credentials
        self._on_exit = on_exit
        self._watched_node = 0

    def declare_tasks(
        self, meta: MetaGroup, timer: NodeTimer, may_have_newer_map: Callable[[int], bool]
    ) -> list[BackgroundTask]:
        return [
            BackgroundTask(
                "local map",
                partial(self._follow_local_replica, meta, timer),
                interval_s=0,
                on_failure=OnFailure.STOP,
            ),
            BackgroundTask(
                "map of peers",
                partial(self._follow_peers, meta),
                interval_s=RETRY_S,
                on_failure=OnFailure.STOP,
                first_delay_s=0,
            ),
            BackgroundTask(
                "newer map",
                partial(self._ask_peers, may_have_newer_map),
                interval_s=RETRY_S,
                on_failure=OnFailure.STOP,
            ),
        ]

    async def catch_up(self, more_addresses: Iterable[str] = ()) -> bool:
        """Install the newest map that any other node has, and return whether one has responded.

        Call this before the node serves. While it was down, it may have been abandoned in a forced
        recovery.
        """
        others = [peer.address for peer in self._maps.peers() if peer.node != self._maps.node]
        # The saved map lacks the feature level, so a map of the same epoch is needed too.
        received = await self.fetch_maps({*others, *more_addresses}, known_epoch=0)
        if received:
            self._install(max(received, key=lambda each: (each.epoch, each.feature_level)))
        return bool(received)

    async def fetch_maps(
        self, addresses: Iterable[str], *, known_epoch: int
    ) -> list[cluster_pb2.ClusterMap]:
        """Return the maps of those nodes that belong to this cluster and respond promptly."""
        calls = (self._fetch_map(each, known_epoch, CATCH_UP_S) for each in addresses if each)
        maps = await asyncio.gather(*calls)
        cluster_id = self._maps.cluster_id
        return [each for each in maps if each is not None and each.cluster_id == cluster_id]

    async def _ask_peers(self, may_have_newer_map: Callable[[int], bool]) -> None:
        others = [peer for peer in self._maps.peers() if peer.node != self._maps.node]
        addresses = [peer.address for peer in others if may_have_newer_map(peer.node)]
        random.shuffle(addresses)
        await asyncio.gather(*map(self._ask_peer, addresses[:ASKED_PEERS_MAX]))

    async def _ask_peer(self, address: str) -> None:
        """Install a peer's map if it is newer, without waiting for the other peers."""
        allowance_s = election_timeout.get_allowance_s(self._maps.current().policy)
        timeout_s = CONNECT_MAX_MS / 1000 + allowance_s
        received = await self._fetch_map(address, self._maps.epoch, timeout_s)
        if received is not None and received.cluster_id == self._maps.cluster_id:
            self._install(received)

    async def _fetch_map(
        self, address: str, known_epoch: int, timeout_s: float
    ) -> cluster_pb2.ClusterMap | None:
        request = cluster_pb2.GetClusterMapRequest(known_epoch=known_epoch)
        try:
            # After a partition, a shared connection may still wait for gRPC's next attempt to
            # reconnect, or for TCP's next retransmission.
            channel = open_channel(address, self._credentials, OWN_CONNECTION)
        except ValueError:  # An unknown caller can name any address.
            return None
        async with channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            try:
                response = await stub.GetClusterMap(request, timeout=timeout_s)
            except grpc.aio.AioRpcError:
                return None
        cluster_map: cluster_pb2.ClusterMap = response.map
        return cluster_map

    async def _follow_local_replica(self, meta: MetaGroup, timer: NodeTimer) -> None:
        view = meta.get_local_view()
        head = state.read_head(view) if view is not None else None
        is_news = head is not None and self._maps.is_older_than(head.epoch, head.feature_level)
        if view is not None and is_news:
            newest = state.build_cluster_map(view)
            assert newest is not None
            self._install(newest)
        sleeping = timer.sleep(REPLICA_CHECK_S)
        meta.wake_on_apply(sleeping)
        await sleeping

    async def _follow_peers(self, meta: MetaGroup) -> None:
        """Watch another node's map.

        This runs even if the node has its own meta replica, because that replica may be partitioned
        from its group.
        """
        try:
            await self._watch_one(meta)
        except (grpc.aio.AioRpcError, TimeoutError) as error:
            reason = error.details() if isinstance(error, grpc.aio.AioRpcError) else "timeout"
            log.debug("the watch of another node's cluster map ended: %s", reason)

    async def _watch_one(self, meta: MetaGroup) -> None:
        current = self._maps.current()
        members = {each.node_id for each in current.meta.replicas}
        others = [peer for peer in self._maps.peers() if peer.node != self._maps.node]
        if not others:
            await asyncio.sleep(NO_PEERS_PAUSE_S)
            return
        candidates = [each for each in others if each.node in members] or others
        # The node whose stream has just ended may be isolated or frozen.
        untried = [each for each in candidates if each.node != self._watched_node]
        peer = random.choice(untried or candidates)
        self._watched_node = peer.node
        leaderless_end_s = time.monotonic() + LEADERLESS_S_MAX
        async with open_channel(peer.address, self._credentials) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            # The first update is the whole map, because this node may lack its feature level.
            request = cluster_pb2.WatchClusterMapRequest()
            callee = callees.name_node(current.cluster_id, peer.node, peer.address)
            updates = aiter(stub.WatchClusterMap(request, metadata=callees.build_metadata(callee)))
            while True:
                timeout_s = heartbeats.get_silence_limit_s(self._maps.feature_level)
                # The nodes that a forced recovery has abandoned must not keep watching each other.
                if meta.is_leaderless:
                    timeout_s = leaderless_end_s - time.monotonic()
                async with asyncio.timeout(timeout_s):
                    update = await anext(updates, None)
                if update is None:
                    return
                if update.HasField("map"):
                    self._install(update.map)

    def _install(self, cluster_map: cluster_pb2.ClusterMap) -> None:
        """Install a map without its leader hints, which are only momentary."""
        without_hints = cluster_pb2.ClusterMap()
        without_hints.CopyFrom(cluster_map)
        for shard in without_hints.shards:
            shard.ClearField("leader")
        this_node = next((each for each in without_hints.nodes if each.id == self._maps.node), None)
        if (
            without_hints.epoch > self._maps.epoch
            and without_hints.cluster_id == self._maps.cluster_id
            and this_node is not None
        ):
            if this_node.state == cluster_pb2.NODE_STATE_REMOVED:
                log.warning("node %d was removed from the cluster", self._maps.node)
                self._on_exit(None)
                return
            if self._maps.is_replaced_by(this_node):
                log.warning("another volume has registered as %s", this_node.name)
                self._on_exit(None)
                return
        try:
            if self._maps.install(without_hints):
                log.info("installed the cluster map of epoch %d", without_hints.epoch)
        except TooOldError as error:
            self._on_exit(error)
        except MapFileError as error:
            log.error("rejected a cluster map from another node: %s", error)  # noqa: TRY400 - not a bug
