"""The streams to other nodes: two to each carry the Raft messages of all groups.

A stream is one way; its Hello says whose it is, and is answered before anything else is sent. What
cannot be sent is dropped: Raft sends it again.

One stream is for appends, which carry bodies, the other for everything else: heartbeats, votes,
acknowledgements, reads. Each has a connection and a bounded queue of its own, so that
nothing waits behind bodies, whatever flow control, a full socket or a slow reader does to them.
Order is kept within each, and nothing is promised between the two: a heartbeat may pass the append
that was sent before it, as on any network that Raft is made for. Appends are never split over both,
since one that passed another would be refused and sent again. Both streams are of one session: if
either ends, so does the other, and what still arrives of them is dropped by its session's number.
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
from mailraft.node.peers.identity import too_old
from mailraft.wire import feature_levels
from mailraft.wire.credentials import OWN_CONNECTION, AnyCredentials, open_channel

log = logging.getLogger(__name__)

# One frame: FRAME_BYTES_MAX of the host and one largest entry behind it, with room.
PEER_MESSAGE_BYTES_MAX = 16 * 1024 * 1024
PEER_OPTIONS = (
    ("grpc.max_receive_message_length", PEER_MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", PEER_MESSAGE_BYTES_MAX),
)
_STREAM_OPTIONS = (*PEER_OPTIONS, *OWN_CONNECTION)
CONTROL_QUEUE_BYTES_MAX = 4 * 1024 * 1024
BULK_QUEUE_BYTES_MAX = 32 * 1024 * 1024
HELLO_S_MAX = 2.0
REFUSED_S = 0.2
RECONNECT_MIN_S, RECONNECT_MAX_S = 0.05, 1.0

_EXCHANGE = "/mailraft.internal.v1.PeerService/Exchange"
_Call = grpc.aio.StreamUnaryCall[Any, Any]


class _Lane:
    """Frames that wait for one stream."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._queue: deque[bytes] = deque()
        self._queue_bytes = 0
        self._ready = asyncio.Event()

    def put(self, frame: raft_pb2.ExchangeRequest) -> None:
        serialized = frame.SerializeToString()  # ByteSize() costs as much
        if self._queue_bytes + len(serialized) <= self._bytes_max:
            self._queue.append(serialized)
            self._queue_bytes += len(serialized)
            self._ready.set()

    def clear(self) -> None:
        self._queue.clear()
        self._queue_bytes = 0

    async def pump(self, call: _Call) -> None:
        """Send until the call ends. Raises what it ended with."""
        call.add_done_callback(lambda _: self._ready.set())
        while not call.done():
            while self._queue:
                await call.write(self._queue[0])  # counts until it is on its way
                self._queue_bytes -= len(self._queue.popleft())
            self._ready.clear()
            if self._queue or call.done():
                continue
            await self._ready.wait()
        await call


class _TooOldError(Exception):
    """The peer does not understand what the cluster has enabled."""


class PeerLink:
    """The outgoing streams to one peer, opened again for as long as the node runs."""

    def __init__(
        self,
        peer: Peer,
        view: ClusterView,
        credentials: AnyCredentials,
        submit: Callable[[Event], None],
    ) -> None:
        self._peer, self._view, self._credentials, self._submit = peer, view, credentials, submit
        self._control, self._bulk = _Lane(CONTROL_QUEUE_BYTES_MAX), _Lane(BULK_QUEUE_BYTES_MAX)
        self._up = False
        self._level = feature_levels.FIRST  # that the peer gave last
        self._there = asyncio.Event()

    @property
    def too_old(self) -> bool:
        """Whether the peer is sent nothing, since it may not understand it."""
        return self._level < self._view.feature_level

    @property
    def open_to_old(self) -> bool:
        return self._up and self.too_old

    def try_now(self) -> None:
        """The peer is there: it has just opened a stream of its own."""
        self._there.set()

    def send(self, frame: raft_pb2.ExchangeRequest) -> None:
        if self._up:
            (self._bulk if is_bulk(frame) else self._control).put(frame)

    async def run(self) -> None:
        pause_s = RECONNECT_MIN_S
        while True:
            began_s = time.monotonic()
            # Before the try: a peer that says that it is there while this one fails is not missed.
            self._there.clear()
            try:
                await self._one_session()
            except (
                grpc.aio.AioRpcError,
                TimeoutError,
                asyncio.InvalidStateError,
                OSError,  # its certificate's files cannot be read now
                _TooOldError,
            ) as error:
                log.info("streams to %s end: %s", self._peer.name, _short(error))
            if time.monotonic() - began_s > RECONNECT_MAX_S:
                pause_s = RECONNECT_MIN_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._there.wait()
            # Who is back may not listen yet: it is tried often again.
            back = self._there.is_set()
            pause_s = RECONNECT_MIN_S if back else min(2 * pause_s, RECONNECT_MAX_S)

    async def _one_session(self) -> None:
        hello = raft_pb2.Hello(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            to_node=self._peer.node,
            session=time.time_ns(),
            feature_level=feature_levels.LEVEL,
        )
        async with self._stream(hello) as control, self._stream(hello) as bulk:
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
    async def _stream(self, hello: raft_pb2.Hello) -> AsyncIterator[_Call]:
        async with open_channel(self._peer.address, self._credentials, _STREAM_OPTIONS) as channel:
            exchange = channel.stream_unary(_EXCHANGE, None, None)  # its frames are serialized
            call: _Call = exchange()  # type: ignore[call-arg]  # written to, not iterated
            try:
                async with asyncio.timeout(HELLO_S_MAX):
                    await call.write(raft_pb2.ExchangeRequest(hello=hello).SerializeToString())
                    answer = await call.initial_metadata()  # sent when the Hello was accepted
                if call.done():
                    await call  # raises what it was refused with
                self._level = feature_levels.told_in(answer)
                if self.too_old:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(REFUSED_S):
                            await call  # a refusal is on its way, for this reason or another
                    raise _TooOldError(too_old(self._view, self._peer.node, self._level))
                yield call
            finally:
                call.cancel()


class PeerStreams:
    """The outgoing streams of a node to all peers; what the runtime sends through."""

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
        """Have streams to every peer of the map as it is now, and to no other."""
        peers = {peer for peer in self._view.peers() if peer.node != self._view.node}
        old = {peer for peer in self._tasks if self._links[peer.node].open_to_old}
        for gone in (self._tasks.keys() - peers) | old:
            self._tasks.pop(gone).cancel()
            self._links.pop(gone.node)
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

    def try_now(self, peer: int) -> None:
        """A node that was gone is back: wait no longer before streams to it are opened again."""
        link = self._links.get(peer)
        if link is not None:
            link.try_now()

    async def stop(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


def _short(error: BaseException) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name} {error.details()}"
    return str(error) or type(error).__name__
