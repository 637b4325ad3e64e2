"""The outgoing streams to other nodes.

Two per peer carry the Raft messages of all groups.

Each stream is one-way. It starts with a Hello that identifies the sender, and nothing else is sent
until the Hello is accepted. Frames that cannot be sent are dropped, because Raft retransmits.

The bulk stream carries appends, which contain message bodies. The control stream carries everything
else: heartbeats, votes, acknowledgements and reads. Each has its own connection and bounded queue,
so control messages never wait behind bodies, regardless of flow control, a full socket or a slow
reader. Order is preserved within a stream but not between the two, so a heartbeat may overtake an
earlier append, which Raft tolerates. Appends always use the same stream, because a reordered append
would be rejected and resent. Both streams form one session. If either ends, the other is closed
too, and late frames are dropped by their session number.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ClusterView, Peer
from mailraft.node.consensus.frames import is_bulk
from mailraft.node.consensus.messages import Event, PeerDown, PeerUp
from mailraft.node.engine.disk_space import DiskSpace
from mailraft.node.peers.clocks import PeerClocks
from mailraft.node.peers.identity import describe_too_old
from mailraft.wire import feature_levels
from mailraft.wire.credentials import OWN_CONNECTION, AnyCredentials, open_channel

log = logging.getLogger(__name__)

# A frame holds up to FRAME_BYTES_MAX plus one entry of maximum size. This limit leaves a margin.
PEER_MESSAGE_BYTES_MAX = 16 * 1024 * 1024
PEER_OPTIONS = (
    ("grpc.max_receive_message_length", PEER_MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", PEER_MESSAGE_BYTES_MAX),
)
_STREAM_OPTIONS = (*PEER_OPTIONS, *OWN_CONNECTION)
CONTROL_QUEUE_BYTES_MAX = 4 * 1024 * 1024
BULK_QUEUE_BYTES_MAX = 32 * 1024 * 1024
HELLO_S_MAX = 2.0
REJECTION_WAIT_S = 0.2
RECONNECT_MIN_S, RECONNECT_MAX_S = 0.05, 1.0

_EXCHANGE = "/mailraft.internal.v1.PeerService/Exchange"
_Call = grpc.aio.StreamUnaryCall[Any, Any]


class _SendQueue:
    """A bounded queue of serialized frames that wait to be sent on one stream."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._queue: deque[bytes] = deque()
        self._queue_bytes = 0
        self._ready = asyncio.Event()

    def put(self, frame: raft_pb2.ExchangeRequest) -> None:
        # Calling ByteSize() first would cost as much as serializing.
        serialized = frame.SerializeToString()
        if self._queue_bytes + len(serialized) <= self._bytes_max:
            self._queue.append(serialized)
            self._queue_bytes += len(serialized)
            self._ready.set()

    def clear(self) -> None:
        self._queue.clear()
        self._queue_bytes = 0

    async def pump(self, call: _Call) -> None:
        """Send queued frames until the call ends, and raise the error that ended it."""
        call.add_done_callback(lambda _: self._ready.set())
        while not call.done():
            while self._queue:
                # The frame counts towards the limit until it is written.
                await call.write(self._queue[0])
                self._queue_bytes -= len(self._queue.popleft())
            self._ready.clear()
            if self._queue or call.done():
                continue
            await self._ready.wait()
        await call


class _PeerTooOldError(Exception):
    """The peer's release does not support the cluster's feature level."""


class PeerLink:
    """The two outgoing streams to one peer, which are reopened for as long as the node runs."""

    def __init__(
        self,
        peer: Peer,
        view: ClusterView,
        credentials: AnyCredentials,
        submit: Callable[[Event], None],
    ) -> None:
        self._peer, self._view, self._credentials, self._submit = peer, view, credentials, submit
        self._control, self._bulk = (
            _SendQueue(CONTROL_QUEUE_BYTES_MAX),
            _SendQueue(BULK_QUEUE_BYTES_MAX),
        )
        self._up = False
        self._level = feature_levels.FIRST  # The feature level that the peer last reported.
        self._peer_is_up = asyncio.Event()

    @property
    def is_too_old(self) -> bool:
        """Whether the peer's feature level is below the cluster's, so that nothing may be sent."""
        return self._level < self._view.feature_level

    @property
    def is_open_to_old_peer(self) -> bool:
        return self._up and self.is_too_old

    def reconnect_now(self) -> None:
        """Skip the reconnection delay, because the peer has just opened a stream to this node."""
        self._peer_is_up.set()

    def send(self, frame: raft_pb2.ExchangeRequest) -> None:
        if self._up:
            (self._bulk if is_bulk(frame) else self._control).put(frame)

    async def run(self) -> None:
        pause_s = RECONNECT_MIN_S
        while True:
            start_s = time.monotonic()
            # Clear the event before the attempt, so that a signal during a failing attempt is not
            # lost.
            self._peer_is_up.clear()
            try:
                await self._run_session()
            except (
                grpc.aio.AioRpcError,
                TimeoutError,
                asyncio.InvalidStateError,
                OSError,  # The certificate files cannot be read at the moment.
                _PeerTooOldError,
            ) as error:
                log.info(
                    "the streams to %s have ended: %s", self._peer.name, _describe_error(error)
                )
            if time.monotonic() - start_s > RECONNECT_MAX_S:
                pause_s = RECONNECT_MIN_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._peer_is_up.wait()
            # A peer that has just restarted may not be listening yet, so retry quickly.
            peer_returned = self._peer_is_up.is_set()
            pause_s = RECONNECT_MIN_S if peer_returned else min(2 * pause_s, RECONNECT_MAX_S)

    async def _run_session(self) -> None:
        hello = raft_pb2.Hello(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            to_node=self._peer.node,
            session=time.time_ns(),
            feature_level=feature_levels.LEVEL,
        )
        async with self._open_stream(hello) as control, self._open_stream(hello) as bulk:
            self._up = True
            self._submit(PeerUp(self._peer.node))
            pumps = [
                asyncio.create_task(self._control.pump(control)),
                asyncio.create_task(self._bulk.pump(bulk)),
            ]
            try:
                ended, _ = await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
                for pump in ended:
                    pump.result()
            finally:
                self._up = False
                self._submit(PeerDown(self._peer.node))
                for pump in pumps:
                    pump.cancel()
                await asyncio.gather(*pumps, return_exceptions=True)
                self._control.clear()
                self._bulk.clear()

    @contextlib.asynccontextmanager
    async def _open_stream(self, hello: raft_pb2.Hello) -> AsyncIterator[_Call]:
        async with open_channel(self._peer.address, self._credentials, _STREAM_OPTIONS) as channel:
            # The frames are already serialized.
            exchange = channel.stream_unary(_EXCHANGE, None, None)
            call: _Call = exchange()  # type: ignore[call-arg]  # written to, not iterated
            try:
                async with asyncio.timeout(HELLO_S_MAX):
                    await call.write(raft_pb2.ExchangeRequest(hello=hello).SerializeToString())
                    # The peer sends it when it accepts the Hello.
                    metadata = await call.initial_metadata()
                if call.done():
                    await call  # This raises the error with which the peer rejected the stream.
                self._level = feature_levels.parse_peer_level(metadata)
                if self.is_too_old:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(REJECTION_WAIT_S):
                            # Prefer the peer's own rejection, which may give another reason.
                            await call
                    raise _PeerTooOldError(
                        describe_too_old(self._view, self._peer.node, self._level)
                    )
                yield call
            finally:
                call.cancel()


class PeerStreams:
    """The outgoing streams to all peers of a node, through which the runtime sends frames."""

    def __init__(
        self,
        view: ClusterView,
        credentials: AnyCredentials,
        submit: Callable[[Event], None],
        clocks: PeerClocks,
        space: DiskSpace,
    ) -> None:
        self._view, self._credentials, self._submit = view, credentials, submit
        self._clocks, self._space = clocks, space
        self._links: dict[int, PeerLink] = {}
        self._tasks: dict[Peer, asyncio.Task[None]] = {}

    def refresh(self) -> None:
        """Open streams to the peers in the current cluster map, and close those to any other
        node.
        """
        peers = {peer for peer in self._view.peers() if peer.node != self._view.node}
        old = {peer for peer in self._tasks if self._links[peer.node].is_open_to_old_peer}
        for removed in (self._tasks.keys() - peers) | old:
            self._tasks.pop(removed).cancel()
            self._links.pop(removed.node)
        for peer in sorted(peers - self._tasks.keys(), key=lambda each: each.node):
            link = PeerLink(peer, self._view, self._credentials, self._submit)
            self._links[peer.node] = link
            self._tasks[peer] = asyncio.create_task(link.run(), name=f"streams to node {peer.node}")

    def send(self, peer: int, frame: raft_pb2.ExchangeRequest) -> None:
        link = self._links.get(peer)
        if link is not None:
            if frame.HasField("heartbeat"):
                frame.heartbeat.wall_ms = self._clocks.wall_ms()
                frame.heartbeat.agreed_ms = self._clocks.agreed_ms()
                frame.heartbeat.disk_full = self._space.full
            link.send(frame)

    def reconnect_now(self, peer: int) -> None:
        """Reconnect to a peer immediately, because it is known to be up again."""
        link = self._links.get(peer)
        if link is not None:
            link.reconnect_now()

    async def stop(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


def _describe_error(error: BaseException) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name} {error.details()}"
    return str(error) or type(error).__name__
