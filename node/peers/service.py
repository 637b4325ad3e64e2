"""PeerService, which accepts Raft streams, snapshots and queries from other nodes."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator

import grpc

from mailraft.internal.v1 import (
    peer_service_pb2,
    peer_service_pb2_grpc,
    raft_pb2,
    snapshot_pb2,
)
from mailraft.node.common.interfaces import ClusterView
from mailraft.node.consensus.messages import FrameReceived
from mailraft.node.peers.clocks import PeerClocks
from mailraft.node.peers.digests import DigestExchange
from mailraft.node.peers.identity import (
    PeerIdentity,
    check_addressing,
    describe_too_old,
    require_caller_certificate,
)
from mailraft.node.peers.positions import PositionExchange
from mailraft.node.peers.snapshot_receiver import SnapshotReceiver
from mailraft.node.peers.streams import HELLO_S_MAX, PeerStreams
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.wire import feature_levels

SESSIONS_KEPT = 1_024


class _Sessions:
    """Numbers the sessions of peers in the order in which they reach this node.

    The peers' own session numbers are timestamps, so a peer whose clock was set back would be
    ignored until the clock caught up. Arrival order is safe because a session that is accepted late
    has been abandoned by its sender and carries no frames.
    """

    def __init__(self) -> None:
        self._numbers: dict[tuple[int, int], int] = {}
        self._next = itertools.count(1)

    def number(self, hello: raft_pb2.Hello) -> int:
        """Return the local number of a peer's session, which is the same for both of its
        streams.
        """
        key = hello.from_node, hello.session
        if key not in self._numbers:
            self._numbers[key] = next(self._next)
            # Both streams of the oldest session were opened long ago.
            if len(self._numbers) > SESSIONS_KEPT:
                del self._numbers[next(iter(self._numbers))]
        return self._numbers[key]


class PeerService(peer_service_pb2_grpc.PeerServiceServicer):
    """Authenticates incoming peer streams, and passes their frames to the runtime."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        snapshots: SnapshotReceiver,
        digests: DigestExchange,
        positions: PositionExchange,
        clocks: PeerClocks,
        streams: PeerStreams,
    ) -> None:
        self._view, self._runtime, self._streams = view, runtime, streams
        self._snapshots, self._digests, self._clocks = snapshots, digests, clocks
        self._positions = positions
        self._handlers: set[asyncio.Task[object]] = set()
        self._sessions = _Sessions()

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
        hello = await self._read_hello(request_iterator, context)
        session = self._sessions.number(hello)
        self._streams.reconnect_now(hello.from_node)
        await context.send_initial_metadata(feature_levels.METADATA)
        handler = asyncio.current_task()
        assert handler is not None
        self._handlers.add(handler)
        try:
            async for frame in request_iterator:
                await self._runtime.wait_for_capacity()
                if frame.traces:
                    self._runtime.traces.on_received(frame, now_s())
                if frame.HasField("heartbeat"):
                    heartbeat = frame.heartbeat
                    self._clocks.on_heartbeat(
                        hello.from_node, heartbeat.wall_ms, heartbeat.agreed_ms
                    )
                self._runtime.receive(FrameReceived(hello.from_node, session, frame))
        finally:
            self._handlers.discard(handler)
        return raft_pb2.ExchangeResponse()

    async def _read_hello(
        self,
        frames: AsyncIterator[raft_pb2.ExchangeRequest],
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
    ) -> raft_pb2.Hello:
        try:
            async with asyncio.timeout(HELLO_S_MAX):
                first = await anext(frames, None)
        except TimeoutError:
            first = None
        if first is None or not first.HasField("hello"):
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, "a peer stream must begin with a Hello"
            )
        await self._admit(context, first.hello)
        level = first.hello.feature_level or feature_levels.FIRST
        if level < self._view.feature_level:
            reason = describe_too_old(self._view, first.hello.from_node, level)
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
        return first.hello

    async def _admit(
        self,
        context: grpc.aio.ServicerContext,  # type: ignore[type-arg]
        caller: PeerIdentity,
    ) -> None:
        reason = check_addressing(self._view, caller)
        if reason:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, reason)
        await require_caller_certificate(context, caller)
