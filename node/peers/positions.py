"""Queries other nodes for the log positions of their replicas, for QUORUM reads."""

from __future__ import annotations

import asyncio

import grpc

from mailraft.internal.v1 import peer_service_pb2, peer_service_pb2_grpc
from mailraft.node.common.interfaces import ClusterView, GroupId, Peer, get_node_number
from mailraft.node.consensus.quorum_reads import ReplicaPosition
from mailraft.node.runtime.loop import Runtime
from mailraft.wire.channels import ChannelCache

# This is shorter than a router's timeout per attempt, so that the router learns how many replicas
# responded.
QUERY_TIMEOUT_S = 0.8


class PositionExchange:
    """Reports the positions of this node's replicas, and queries those of its peers."""

    def __init__(self, view: ClusterView, runtime: Runtime, channels: ChannelCache) -> None:
        self._view, self._channels = view, channels
        self._store, self._host, self._replicas = runtime.store, runtime.host, runtime.replicas

    def local_position(self, group: GroupId) -> ReplicaPosition | None:
        """Return the position of a group's local replica, or None if none is running."""
        return self._host.position(group, self._store.applied(group)[0])

    def build_response(
        self, request: peer_service_pb2.GetPositionRequest
    ) -> peer_service_pb2.GetPositionResponse | None:
        position = self.local_position(request.group)
        if position is None:
            return None
        self._replicas[request.group].expect_reads()
        return peer_service_pb2.GetPositionResponse(
            replica=position.replica,
            applied_index=position.applied_index,
            last_index=position.last_index,
            configuration_version=position.configuration_version,
            voters=position.voters,
            amnesic=position.rejoining,
        )

    async def query_others(
        self, local: ReplicaPosition, group: GroupId, count: int, *, within_s: float
    ) -> list[ReplicaPosition]:
        """Return the positions of the first `count` other voters that respond.

        The result is shorter if fewer respond in time. All voters are queried, so one that is down
        costs only a message.
        """
        nodes = {get_node_number(voter) for voter in local.voters} - {self._view.node}
        peers = [peer for peer in self._view.peers() if peer.node in nodes]
        timeout_s = max(0.0, min(QUERY_TIMEOUT_S, within_s))
        pending = {
            asyncio.create_task(self._query_peer(peer, group, timeout_s)) for peer in peers if count
        }
        positions: list[ReplicaPosition] = []
        try:
            while pending and len(positions) < count:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                positions += [position for task in done if (position := task.result()) is not None]
        finally:
            for task in pending:
                task.cancel()
        return positions[:count]

    async def _query_peer(
        self, peer: Peer, group: GroupId, timeout_s: float
    ) -> ReplicaPosition | None:
        stub = peer_service_pb2_grpc.PeerServiceStub(
            self._channels.connect(peer.address, peer.node)
        )
        request = peer_service_pb2.GetPositionRequest(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            to_node=peer.node,
            group=group,
        )
        try:
            # Wait for the channel to reconnect, because a peer that has just restarted may be
            # needed for the quorum.
            response = await stub.GetPosition(request, timeout=timeout_s, wait_for_ready=True)
        except grpc.aio.AioRpcError:
            return None  # The peer is down, lacks the replica, or runs an earlier release.
        return ReplicaPosition(
            response.replica,
            response.applied_index,
            response.last_index,
            response.configuration_version,
            tuple(response.voters),
            response.amnesic,
        )
