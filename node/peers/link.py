"""The outgoing streams to one peer, and the choice of their transport.

Two streams carry the Raft messages of all groups. Each is one-way. It starts with a Hello that
identifies the sender, and nothing else is sent until the Hello is accepted.

The bulk stream carries appends, which contain message bodies. The control stream carries everything
else: heartbeats, votes, acknowledgements and reads. Each has its own connection and bounded queue,
so control messages never wait behind bodies, regardless of flow control, a full socket or a slow
reader. Order is preserved within a stream but not between the two, so a heartbeat may overtake an
earlier append, which Raft tolerates. Appends always use the same stream, because a reordered append
would be rejected and resent. Both streams form one session. If either ends, the other is closed
too, and late frames are dropped by their session number.

A link always starts with a session over gRPC. If the peer announces a peer port, the link opens a
framed session in the background and then switches to it. A session is replaced only after its
successor was accepted, so an unreachable port delays nothing (docs/design/consensus.md).

Before a switch, the link holds its frames until the peer has read the rest of the old session, for
at most DRAIN_S_MAX. The switch reaches consensus as PeerUp without a PeerDown, so the leader probes
its followers again and no election timeout is shortened.

If an acknowledgement on the peer port is overdue, the link switches back if gRPC responds.
Otherwise the fault is not in the port, and it keeps the session. If a framed stream breaks or stays
silent, consensus learns that the peer is down, and the link starts again with gRPC. A framed
session is replaced after SESSION_AGE_S, so that the certificates are verified again. Nothing is
sent to a peer whose certificate is revoked.

These alternatives for the peer port were rejected:

- Sharing the gRPC port would need a proxy in front of gRPC, which owns its listening socket. Every
  client call would pay for that.
- Storing the port in the cluster map would need a feature level, and a command to change it.
- A default port, such as the gRPC port plus one, could collide with another node on the same host.
- Trying the peer port first would delay every reconnection behind a firewall that drops packets.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NoReturn

from prometheus_client import Gauge

from mailraft.common.background import BackgroundTask, OnFailure
from mailraft.internal.v1 import raft_pb2
from mailraft.node.common.interfaces import ClusterView, Peer
from mailraft.node.consensus.frames import is_bulk
from mailraft.node.consensus.messages import Event, PeerDown, PeerUp
from mailraft.node.peers.framed_stream import FramedStream
from mailraft.node.peers.framing import HELLO_S_MAX
from mailraft.node.peers.grpc_stream import GrpcStream
from mailraft.node.peers.identity import describe_too_old
from mailraft.node.peers.outgoing import OutgoingStream, SendQueue, StreamError
from mailraft.wire import errors, feature_levels
from mailraft.wire.credentials import CONNECTION_AGE_MS, AnyCredentials, Credentials
from mailraft.wire.server.revocation import CertificateId, RevocationList, parse_certificate
from mailraft.wire.tls_contexts import ReloadingContext, fetch_server_certificate

log = logging.getLogger(__name__)

CONTROL_QUEUE_BYTES_MAX = 4 * 1024 * 1024
BULK_QUEUE_BYTES_MAX = 32 * 1024 * 1024
REJECTION_WAIT_S = 0.2
RECONNECT_MIN_S, RECONNECT_MAX_S = 0.05, 1.0
PORT_RETRY_MIN_S, PORT_RETRY_MAX_S = 0.5, 30.0
# During a switch, frames wait at most this long for the peer to read the rest of the old session.
# It is far below the election timeout.
DRAIN_S_MAX = 0.05
# A framed session is replaced at this age, so that both certificates are verified again.
SESSION_AGE_S = CONNECTION_AGE_MS / 1000


class LinkState(enum.Enum):
    """The transport that a link uses and the reason for it, which are labels of a metric.

    NOT_OFFERED means that the peer has no peer port. CONNECTING lasts until the first attempt to
    reach that port has ended, and UNREACHABLE follows a failed attempt. STALLED means that the port
    stopped responding while gRPC still responded.
    """

    DOWN = "none", "down"
    FRAMED = "framed", "connected"
    NOT_OFFERED = "grpc", "not-offered"
    CONNECTING = "grpc", "connecting"
    UNREACHABLE = "grpc", "unreachable"
    STALLED = "grpc", "stalled"


@dataclass(frozen=True, slots=True, eq=False)
class _Session:
    """The control stream and the bulk stream that share one session number."""

    control: OutgoingStream
    bulk: OutgoingStream
    opened_s: float = field(default_factory=time.monotonic)

    @property
    def streams(self) -> tuple[OutgoingStream, OutgoingStream]:
        return self.control, self.bulk

    @property
    def is_framed(self) -> bool:
        return isinstance(self.control, FramedStream)

    @property
    def is_stalled(self) -> bool:
        return self.control.is_stalled or self.bulk.is_stalled

    async def wait_stalled(self, within_s: float) -> None:
        """Wait until one of the streams is stalled, or for at most `within_s` seconds."""
        stalled = asyncio.Event()
        self.control.on_stalled = self.bulk.on_stalled = stalled.set
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while not self.is_stalled:
                    stalled.clear()
                    await stalled.wait()

    async def drain(self) -> None:
        """Let the peer read all frames that were written, for at most DRAIN_S_MAX."""
        for stream in self.streams:
            stream.finish()
        await asyncio.wait([stream.ended for stream in self.streams], timeout=DRAIN_S_MAX)


class PeerLink:
    """The two outgoing streams to one peer, which are reopened for as long as the node runs."""

    def __init__(
        self,
        peer: Peer,
        view: ClusterView,
        credentials: AnyCredentials,
        submit: Callable[[Event], None],
        transport_metric: Gauge,
        get_allowance_s: Callable[[], float] = lambda: 0.0,
        revoked: RevocationList | None = None,
    ) -> None:
        self._revoked = revoked or RevocationList()
        self._get_allowance_s = get_allowance_s  # Distant peers get this much more time to respond.
        self._peer, self._view, self._credentials, self._submit = peer, view, credentials, submit
        self._metric = transport_metric
        self.state = LinkState.DOWN
        self._certificates: list[CertificateId] = []  # The peer presented these at the last check.
        self._control = SendQueue(CONTROL_QUEUE_BYTES_MAX)
        self._bulk = SendQueue(BULK_QUEUE_BYTES_MAX)
        self._up = False
        self._level = feature_levels.FIRST  # The feature level that the peer last reported.
        self._port = 0  # The peer port that the peer last reported; 0 if it has none.
        self._port_pause_s, self._port_tried_s = 0.0, -math.inf
        self._tls: ReloadingContext | None = None
        self._sessions: set[_Session] = set()  # Two are open during a switch.
        self._peer_is_up = asyncio.Event()

    @property
    def is_too_old(self) -> bool:
        """Whether the peer's feature level is below the cluster's, so that nothing may be sent."""
        return self._level < self._view.feature_level

    @property
    def is_peer_revoked(self) -> bool:
        """Whether the certificate that the peer last presented is revoked."""
        return any(map(self._revoked.is_revoked, self._certificates))

    @property
    def is_open_to_old_peer(self) -> bool:
        return self._up and self.is_too_old

    @property
    def _hello_timeout_s(self) -> float:
        return HELLO_S_MAX + self._get_allowance_s()

    def reconnect_now(self) -> None:
        """Skip the reconnection delay, because the peer has just opened a stream to this node."""
        self._peer_is_up.set()

    def send(self, frame: raft_pb2.ExchangeRequest) -> None:
        if self._up:
            (self._bulk if is_bulk(frame) else self._control).put(frame)

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "peer streams",
            self.run,
            interval_s=0,
            on_failure=OnFailure.RETRY,
            retry_s=RECONNECT_MAX_S,
        )

    async def run(self) -> None:
        """Keep the streams open until cancelled."""
        pause_s = RECONNECT_MIN_S
        self._set_state(LinkState.DOWN)
        while True:
            start_s = time.monotonic()
            # Clear the event before the attempt, so that a signal during a failing attempt is not
            # lost.
            self._peer_is_up.clear()
            try:
                await self._run_sessions()
            except StreamError as error:
                log.info("the streams to %s have ended: %s", self._peer.name, error)
            self._set_state(LinkState.DOWN)
            if time.monotonic() - start_s > RECONNECT_MAX_S:
                pause_s = RECONNECT_MIN_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._peer_is_up.wait()
            # A peer that has just restarted may not be listening yet, so retry quickly.
            peer_returned = self._peer_is_up.is_set()
            pause_s = RECONNECT_MIN_S if peer_returned else min(2 * pause_s, RECONNECT_MAX_S)

    def remove_metric(self) -> None:
        """Remove this link's series from the transport metric."""
        with contextlib.suppress(KeyError):
            self._metric.remove(self._peer.name, *self.state.value)

    async def _run_sessions(self) -> NoReturn:
        """Send on one session after another, and raise StreamError when the current one ends."""
        try:
            session = await self._open_session(self._create_grpc_stream)
        except StreamError:
            self._port_pause_s = 0.0  # The whole peer is unreachable, so its port is not at fault.
            raise
        try:
            self._activate(session)
            if self._port:
                self._set_state(LinkState.CONNECTING)
            else:
                self._set_state(LinkState.NOT_OFFERED, "gRPC, because it offers no peer port")
            while True:
                previous, session = session, await self._wait_for_successor(session)
                # The peer drops the frames of a session once it has seen a frame of a later one.
                self._control.detach()
                self._bulk.detach()
                await previous.drain()
                self._activate(session)
                if session.is_framed:
                    self._set_state(LinkState.FRAMED, f"its peer port {self._port}")
                else:
                    self._set_state(LinkState.STALLED, "gRPC, because its peer port has stalled")
                await self._close_session(previous)
        finally:
            self._up = False
            self._submit(PeerDown(self._peer.node))
            for queue in (self._control, self._bulk):
                queue.detach()
                queue.clear()
            for each in tuple(self._sessions):
                await self._close_session(each)

    def _activate(self, session: _Session) -> None:
        """Send all further frames on a session.

        After a switch, PeerUp makes consensus resend what the old session may have lost. There is
        no PeerDown before it, because that would shorten the election timeout.
        """
        self._control.attach(session.control)
        self._bulk.attach(session.bulk)
        self._up = True
        self._submit(PeerUp(self._peer.node))

    async def _wait_for_successor(self, session: _Session) -> _Session:
        """Return the session that replaces `session`, or raise StreamError if it ends first."""
        opening = asyncio.create_task(
            self._replace_framed(session) if session.is_framed else self._connect_to_port()
        )
        revocation = asyncio.create_task(self._wait_for_revocation(session))
        endings = [*(stream.ended for stream in session.streams), revocation]
        outcomes: list[asyncio.Future[Any]] = [opening, *endings]
        try:
            await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
        finally:
            opening.cancel()
            revocation.cancel()
            await asyncio.wait([opening, revocation])
        for ended in endings:
            if ended.done() and not ended.cancelled():
                raise StreamError(ended.result())
        return opening.result()

    async def _wait_for_revocation(self, session: _Session) -> str:
        """Wait until the peer's certificate is revoked, and return the reason."""
        while True:
            changed = self._revoked.changed
            try:
                await self._check_certificate(session)
            except StreamError as error:
                return str(error)
            except OSError:  # If the peer is down, the session ends by itself.
                await asyncio.sleep(RECONNECT_MAX_S)
            else:
                await changed.wait()

    async def _check_certificate(self, session: _Session) -> None:
        """Raise StreamError if the peer's certificate is revoked, or OSError if it is unknown."""
        if not self._revoked.entries or not isinstance(self._credentials, Credentials):
            return
        certificates = [stream.server_certificate for stream in session.streams]
        if not session.is_framed:
            async with asyncio.timeout(self._hello_timeout_s):
                certificate = await fetch_server_certificate(self._peer.address, self._credentials)
            certificates = [certificate]
        try:
            self._certificates = [parse_certificate(each) for each in certificates]
            self._revoked.check(*self._certificates)
        except errors.UnauthenticatedError as error:
            raise StreamError(error.message) from None

    async def _connect_to_port(self) -> _Session:
        """Return a framed session as soon as the peer port accepts one.

        The pause between attempts also grows if sessions are accepted but fail soon afterwards.
        """
        if not self._port:
            await asyncio.Event().wait()  # A peer gains a port only by a restart.
        if time.monotonic() - self._port_tried_s > 2 * PORT_RETRY_MAX_S:
            self._port_pause_s = 0.0
        while True:
            await asyncio.sleep(self._port_pause_s)
            self._port_tried_s = time.monotonic()
            self._port_pause_s = min(
                max(2 * self._port_pause_s, PORT_RETRY_MIN_S), PORT_RETRY_MAX_S
            )
            try:
                return await self._open_session(self._create_framed_stream)
            except StreamError as error:
                reason = f"gRPC, because its peer port {self._port} is unreachable: {error}"
                self._set_state(LinkState.UNREACHABLE, reason)

    async def _replace_framed(self, session: _Session) -> _Session:
        """Return a gRPC session if a framed session stalls, or a framed one when it is too old.

        If gRPC does not respond either, the fault is not in the port. The session is then kept
        until it recovers or its keep-alive fails.
        """
        while True:
            await session.wait_stalled(session.opened_s + SESSION_AGE_S - time.monotonic())
            try:
                if not session.is_stalled:
                    return await self._open_session(self._create_framed_stream)
                fallback = await self._open_session(self._create_grpc_stream)
            except StreamError as error:
                log.info("cannot replace the streams to %s: %s", self._peer.name, error)
                await asyncio.sleep(RECONNECT_MAX_S)
                continue
            if session.is_stalled:
                return fallback
            await self._close_session(fallback)

    # ---- opening and closing ---------------------------------------------------------------------

    def _create_grpc_stream(self) -> OutgoingStream:
        return GrpcStream(self._peer.address, self._credentials)

    def _create_framed_stream(self) -> OutgoingStream:
        # Without TLS, gRPC has already verified that the host is a loopback address.
        host = self._peer.address.rpartition(":")[0].strip("[]")
        if self._tls is None and isinstance(self._credentials, Credentials):
            self._tls = ReloadingContext(self._credentials, server_side=False)
        tls = self._tls.get() if self._tls is not None else None
        return FramedStream(host, self._port, tls, self._get_allowance_s)

    async def _open_session(self, create_stream: Callable[[], OutgoingStream]) -> _Session:
        """Open both streams of a new session. Raises StreamError."""
        addresses = {peer.node: peer.address for peer in self._view.peers()}
        registrations = {peer.node: peer.registration_id for peer in self._view.peers()}
        hello = raft_pb2.Hello(
            cluster_id=self._view.cluster_id,
            from_node=self._view.node,
            from_address=addresses.get(self._view.node, ""),
            registration_id=registrations.get(self._view.node, ""),
            to_node=self._peer.node,
            session=time.time_ns(),
            feature_level=feature_levels.LEVEL,
        )
        try:
            session = _Session(create_stream(), create_stream())
            self._sessions.add(session)
            try:
                for stream in session.streams:
                    await self._open_stream(stream, hello)
                await self._check_certificate(session)
            except BaseException:
                await self._close_session(session)
                raise
        except TimeoutError:
            raise StreamError(f"no response within {self._hello_timeout_s:g} s") from None
        except OSError as error:  # This includes TLS errors and unreadable certificate files.
            raise StreamError(str(error) or type(error).__name__) from None
        return session

    async def _open_stream(self, stream: OutgoingStream, hello: raft_pb2.Hello) -> None:
        async with asyncio.timeout(self._hello_timeout_s):
            reply = await stream.open(raft_pb2.ExchangeRequest(hello=hello).SerializeToString())
        if reply.rejection:
            raise StreamError(reply.rejection)
        self._level = reply.feature_level
        if self.is_too_old:
            # Prefer the peer's own rejection, which may give another reason.
            if (await asyncio.wait([stream.ended], timeout=REJECTION_WAIT_S))[0]:
                raise StreamError(stream.ended.result())
            raise StreamError(describe_too_old(self._view, self._peer.node, self._level))
        self._port = reply.peer_port

    async def _close_session(self, session: _Session) -> None:
        for stream in session.streams:
            await stream.close()
        self._sessions.discard(session)

    def _set_state(self, state: LinkState, description: str = "") -> None:
        """Publish the state in the metric, and log its description if the state has changed."""
        if description and state is not self.state:
            is_fault = state in (LinkState.UNREACHABLE, LinkState.STALLED)
            level = logging.WARNING if is_fault else logging.INFO
            log.log(level, "Raft messages to %s use %s", self._peer.name, description)
        self.remove_metric()
        self.state = state
        self._metric.labels(self._peer.name, *state.value).set(1)
