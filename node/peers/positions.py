"""Queries other nodes for the log positions of their replicas, for QUORUM reads."""

from __future__ import annotations

import asyncio

import grpc

from mailraft.internal.v1 import peer_service_pb2, peer_service_pb2_grpc
from mailraft.node.common.interfaces import ClusterView, GroupId, Peer, node_of
from mailraft.node.consensus.quorum_reads import Position
from mailraft.node.runtime.loop import Runtime
from mailraft.wire.channels import Channels

# This is shorter than a router's timeout per attempt, so that the router learns how many replicas
# responded.
ASK_S_MAX = 0.8


class PositionExchange:
    """Reports the positions of this node's replicas, and queries those of its peers."""

    def __init__(self, view: ClusterView, runtime: Runtime, channels: Channels) -> None:
        self._view, self._channels = view, channels
        self._store, self._host = runtime.store, runtime.host

    def own(self, group: GroupId) -> Position | None:
        """Return the position of a group's local replica, or None if none is running."""
        return self._host.position(group, self._store.applied(group)[0])

    def answer(
        self, request: peer_service_pb2.GetPositionRequest
    ) -> peer_service_pb2.GetPositionResponse | None:
        own = self.own(request.group)
        if own is None:
            return None
        return peer_service_pb2.GetPositionResponse(
            replica=own.replica,
            applied_index=own.applied_index,
            last_index=own.last_index,
            configuration_version=own.configuration_version,
            voters=own.voters,
            amnesic=own.amnesic,
        )

    async def others(
        self, own: Position, group: GroupId, count: int, *, within_s: float
    ) -> list[Position]:
        """Return the positions of the first `count` other voters that respond.

        The result is shorter if fewer respond in time. All voters are queried, so one that is down
        costs only a message.
        """
        nodes = {node_of(voter) for voter in own.voters} - {self._view.node}
        peers = [peer for peer in self._view.peers() if peer.node in nodes]
        timeout_s = max(0.0, min(ASK_S_MAX, within_s))
        asking = {asyncio.create_task(self._ask(peer, group, timeout_s)) for peer in peers if count}
        found: list[Position] = []
        try:
            while asking and len(found) < count:
                done, asking = await asyncio.wait(asking, return_when=asyncio.FIRST_COMPLETED)
                found += [answer for task in done if (answer := task.result()) is not None]
        finally:
            for task in asking:
                task.cancel()
        return found[:count]

    async def _ask(self, peer: Peer, group: GroupId, timeout_s: float) -> Position | None:
        stub = peer_service_pb2_grpc.PeerServiceStub(self._channels.to(peer.address))
        request = peer_service_pb2.GetPositionRequest(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            to_node=peer.node,
            group=group,
        )
        try:
            # Wait for the channel to reconnect, because a peer that has just restarted may be
            # needed for the quorum.
            answer = await stub.GetPosition(request, timeout=timeout_s, wait_for_ready=True)
        except grpc.aio.AioRpcError:
            return None  # The peer is down, lacks the replica, or runs an earlier release.
        return Position(
            answer.replica,
            answer.applied_index,
            answer.last_index,
            answer.configuration_version,
            tuple(answer.voters),
            answer.amnesic,
        )
