"""PeerService, which accepts Raft streams, snapshots and queries from other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import grpc

from mailraft.internal.v1 import (
    peer_service_pb2,
    peer_service_pb2_grpc,
    raft_pb2,
    snapshot_pb2,
)
from mailraft.node.common.interfaces import ClusterView
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.peers.framing import HELLO_S_MAX
from mailraft.node.peers.grpc_stream import PEER_PORT_KEY
from mailraft.node.peers.identity import PeerIdentity, check_caller, get_certificate_names
from mailraft.node.peers.incoming import FrameReceiver, HelloRejectedError
from mailraft.node.peers.listener import PeerListener
from mailraft.node.peers.positions import PositionExchange
from mailraft.node.peers.snapshot_receiver import SnapshotReceiver
from mailraft.wire import feature_levels


class PeerService(peer_service_pb2_grpc.PeerServiceServicer):
    """Authenticates the calls of other nodes, and passes each to the component that serves it."""

    def __init__(
        self,
        view: ClusterView,
        frames: FrameReceiver,
        listener: PeerListener,
        snapshots: SnapshotReceiver,
        digests: DigestExchange,
        positions: PositionExchange,
    ) -> None:
        self._view, self._frames, self._listener = view, frames, listener
        self._snapshots, self._digests, self._positions = snapshots, digests, positions
        self._handlers: set[asyncio.Task[object]] = set()

    def close(self) -> None:
        """Cancel the incoming peer streams, which would otherwise outlast any shutdown grace
        period.
        """
        for handler in self._handlers:
            handler.cancel()

    async def InstallSnapshot(  # noqa: N802  # the name of the RPC
        self,
        request_iterator: AsyncIterator[snapshot_pb2.InstallSnapshotRequest],
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> AsyncIterator[snapshot_pb2.InstallSnapshotResponse]:
        # gRPC requires a streaming handler to be an async generator function.
        async for response in self._snapshots.serve(request_iterator, context):
            yield response

    async def GetDigests(  # noqa: N802  # the name of the RPC
        self,
        request: peer_service_pb2.GetDigestsRequest,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> peer_service_pb2.GetDigestsResponse:
        await self._admit(context, request)
        return self._digests.build_response(request)

    async def GetPosition(  # noqa: N802  # the name of the RPC
        self,
        request: peer_service_pb2.GetPositionRequest,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> peer_service_pb2.GetPositionResponse:
        await self._admit(context, request)
        position = self._positions.build_response(request)
        if position is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, "this node runs no replica of the group")
        return position

    async def Exchange(  # noqa: N802  # the name of the RPC
        self,
        request_iterator: AsyncIterator[raft_pb2.ExchangeRequest],
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> raft_pb2.ExchangeResponse:
        first = None
        with suppress(TimeoutError):
            async with asyncio.timeout(HELLO_S_MAX):
                first = await anext(request_iterator, None)
        try:
            peer, session = self._frames.admit(first, get_certificate_names(context))
        except HelloRejectedError as error:
            await context.abort(error.code, str(error))
        peer_port = (PEER_PORT_KEY, str(self._listener.port))
        await context.send_initial_metadata((*feature_levels.METADATA, peer_port))
        handler = asyncio.current_task()
        assert handler is not None
        self._handlers.add(handler)
        try:
            async for frame in request_iterator:
                await self._frames.runtime.wait_for_capacity()
                self._frames.deliver(peer, session, frame)
        finally:
            self._handlers.discard(handler)
        return raft_pb2.ExchangeResponse()

    async def _admit(
        self,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
        caller: PeerIdentity,
    ) -> None:
        if reason := check_caller(self._view, caller, get_certificate_names(context)):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)
