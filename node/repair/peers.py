"""Sends the requests of RepairService to the other nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import grpc

from mailraft.internal.v1 import record_pb2, repair_pb2, repair_pb2_grpc
from mailraft.node.common.interfaces import ClusterView, GroupId
from mailraft.node.mailstore.cold.rows import Position
from mailraft.wire.channels import ChannelCache

REBUILD_TIMEOUT_S = 5.0


class OlderPeerError(Exception):
    """A node runs a release before 0.8.0, which has no RepairService."""


class RepairPeers(Protocol):
    """The other nodes. A method returns None if its node does not respond."""

    def list_nodes(self) -> Sequence[int]: ...

    async def read_bodies(
        self, node: int, group: GroupId, positions: Sequence[Position], timeout_s: float
    ) -> repair_pb2.ReadBodiesResponse | None: ...

    async def request_rebuild(
        self, node: int, groups: Sequence[GroupId]
    ) -> repair_pb2.RequestRebuildResponse | None:
        """Raises OlderPeerError."""


class RepairClient:
    """Implements RepairPeers with gRPC."""

    def __init__(self, view: ClusterView, channels: ChannelCache) -> None:
        self._view = view
        self._channels = channels

    def list_nodes(self) -> Sequence[int]:
        return [each.node for each in self._view.peers() if each.node != self._view.node]

    async def read_bodies(
        self, node: int, group: GroupId, positions: Sequence[Position], timeout_s: float
    ) -> repair_pb2.ReadBodiesResponse | None:
        request = repair_pb2.ReadBodiesRequest(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            to_node=node,
            group=group,
            positions=map(encode_position, positions),
        )
        if (stub := self._find_stub(node)) is None:
            return None
        try:
            return await stub.ReadBodies(request, timeout=timeout_s)
        except grpc.aio.AioRpcError:
            return None

    async def request_rebuild(
        self, node: int, groups: Sequence[GroupId]
    ) -> repair_pb2.RequestRebuildResponse | None:
        request = repair_pb2.RequestRebuildRequest(
            cluster_id=self._view.cluster_id, from_node=self._view.node, to_node=node, groups=groups
        )
        if (stub := self._find_stub(node)) is None:
            return None
        try:
            return await stub.RequestRebuild(request, timeout=REBUILD_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise OlderPeerError from None
            return None

    def _find_stub(self, node: int) -> repair_pb2_grpc.RepairServiceAsyncStub | None:
        for peer in self._view.peers():
            if peer.node == node:
                return repair_pb2_grpc.RepairServiceStub(
                    self._channels.connect(peer.address, peer.node)
                )
        return None


def encode_position(position: Position) -> record_pb2.BodyPosition:
    return record_pb2.BodyPosition(index=position[0], ordinal=position[1])


def decode_position(position: record_pb2.BodyPosition) -> Position:
    return position.index, position.ordinal
