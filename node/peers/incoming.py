"""Admits the incoming peer streams of both transports, and passes their frames to the runtime."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

import grpc

from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ClusterView
from mailraft.node.consensus.messages import FrameReceived
from mailraft.node.peers.clocks import PeerClocks
from mailraft.node.peers.identity import check_caller, describe_too_old
from mailraft.node.peers.unknown_callers import UnknownCallers
from mailraft.node.runtime.loop import Runtime, now_s
from mailraft.wire import feature_levels

SESSIONS_KEPT = 1_024


class HelloRejectedError(Exception):
    """The first frame of a peer stream was rejected. `code` is the status for a gRPC stream."""

    def __init__(self, code: grpc.StatusCode, reason: str) -> None:
        super().__init__(reason)
        self.code = code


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


class FrameReceiver:
    """The receiving end of all peer streams. `on_hello` is called with each admitted sender."""

    def __init__(
        self,
        view: ClusterView,
        runtime: Runtime,
        clocks: PeerClocks,
        on_hello: Callable[[int], None],
    ) -> None:
        self.runtime = runtime
        self._view, self._clocks, self._on_hello = view, clocks, on_hello
        self._sessions = _Sessions()
        self.unknown_callers = UnknownCallers(view)
        self.map_epochs: dict[int, int] = {}  # The epoch in the last heartbeat of each peer.

    def admit(
        self, first: raft_pb2.ExchangeRequest | None, names: Sequence[bytes] | None
    ) -> tuple[int, int]:
        """Check the first frame of a stream, and return the sender and its session number.

        `names` are the common names in the sender's certificate, or None without TLS. Raises
        HelloRejectedError.
        """
        if first is None or not first.HasField("hello"):
            raise HelloRejectedError(
                grpc.StatusCode.INVALID_ARGUMENT, "a peer stream must begin with a Hello"
            )
        hello = first.hello
        if reason := check_caller(self._view, hello, names):
            self.unknown_callers.record(hello, names)
            raise HelloRejectedError(grpc.StatusCode.PERMISSION_DENIED, reason)
        sender = next(each for each in self._view.peers() if each.node == hello.from_node)
        if sender.registration_id not in ("", hello.registration_id):
            reason = f"another volume has registered as {sender.name}"
            raise HelloRejectedError(grpc.StatusCode.PERMISSION_DENIED, reason)
        level = hello.feature_level or feature_levels.FIRST
        if level < self._view.feature_level:
            reason = describe_too_old(self._view, hello.from_node, level)
            raise HelloRejectedError(grpc.StatusCode.FAILED_PRECONDITION, reason)
        self._on_hello(hello.from_node)
        return hello.from_node, self._sessions.number(hello)

    def deliver(self, peer: int, session: int, frame: raft_pb2.ExchangeRequest) -> None:
        """Pass a frame to the runtime. The caller first waits until the runtime has capacity."""
        if frame.traces:
            self.runtime.traces.on_received(frame, now_s())
        if frame.HasField("heartbeat"):
            heartbeat = frame.heartbeat
            self._clocks.on_heartbeat(peer, heartbeat.wall_ms, heartbeat.agreed_ms)
            self.map_epochs[peer] = heartbeat.map_epoch
        self.runtime.receive(FrameReceived(peer, session, frame))
