"""A link prefers the peer port, falls back to gRPC, and the port admits only genuine peers.

Node 1 has a real link to the real listeners of node 2, but neither runs consensus.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import logging
import shutil
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
import uvloop
from prometheus_client import CollectorRegistry
from tests.system.faults.network import ProxyNetwork

from hostile_ports import create_tls_context
from mailraft.cluster.local import ports
from mailraft.cluster.ops.certs import authority
from mailraft.cluster.ops.certs.authority import Step
from mailraft.internal.v1 import peer_service_pb2, peer_service_pb2_grpc, raft_pb2
from mailraft.node.common.interfaces import Peer
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.consensus.messages import FrameReceived, PeerDown, PeerUp
from mailraft.node.peers import framed_stream, framing, link, listener
from mailraft.node.peers.framing import encode_frame
from mailraft.node.peers.grpc_stream import PEER_OPTIONS, GrpcStream
from mailraft.node.peers.incoming import FrameReceiver
from mailraft.node.peers.link import LinkState, PeerLink
from mailraft.node.peers.listener import PeerListener, PeerPortError
from mailraft.node.peers.service import PeerService
from mailraft.v1.cluster_pb2 import Revocation
from mailraft.wire import feature_levels
from mailraft.wire.credentials import (
    Credentials,
    Insecure,
    InsecureAddressError,
    add_port,
    build_server_options,
)
from mailraft.wire.server.access import Role
from mailraft.wire.server.revocation import RevocationList
from peer_ports import connect, encode_hello, greet, read_reply
from three_nodes import wait_until

CLUSTER = "ours"
BOTH_WAYS = ((1, 2), (2, 1))
MIB = 1024 * 1024
# A node uses uvloop if it is installed. Each value is a way to run a loop, and whether TLS is on.
SETUPS = {"tls": (uvloop.run, True), "plain": (uvloop.run, False), "asyncio": (asyncio.run, True)}


class FakeRuntime:
    """Records the received frames. It has capacity while `capacity` is set."""

    def __init__(self) -> None:
        self.received: list[FrameReceived] = []
        self.capacity = asyncio.Event()
        self.capacity.set()
        self.receive, self.wait_for_capacity = self.received.append, self.capacity.wait

    @property
    def has_capacity(self) -> bool:
        return self.capacity.is_set()


class TwoNodes:
    """The link of node 1 and the listeners of node 2, with a separate proxy for each port."""

    def __init__(
        self, certs: Path | None, stack: AsyncExitStack, patch: pytest.MonkeyPatch
    ) -> None:
        self.certs, self._stack, self.patch = certs, stack, patch
        self.grpc_address, self.address = (f"{ports.LOOPBACK}:{each}" for each in ports.choose(2))
        self.grpc_network, self.port_network = ProxyNetwork(), ProxyNetwork()
        stack.push_async_callback(self.grpc_network.close)
        stack.push_async_callback(self.port_network.close)
        self.runtime: Any = FakeRuntime()
        self.audited: list[Any] = []
        self.events: list[object] = []
        self.registry = CollectorRegistry()
        self.sent = 0
        self.revoked = {1: RevocationList(), 2: RevocationList()}  # Each node has its own list.

    def credentials(self, node: int) -> Any:
        return Insecure() if self.certs is None else Credentials(self.certs, f"node-{node}")

    def tls(self, name: str = "node-1") -> ssl.SSLContext | None:
        return None if self.certs is None else create_tls_context(self.certs, name)

    def view(self, node: int) -> Any:
        peers = [Peer(each, f"n{each}", "") for each in (1, 2, 3)]
        return SimpleNamespace(
            cluster_id=CLUSTER, node=node, feature_level=feature_levels.LEVEL, peers=lambda: peers
        )

    async def start_receiver(self, *, peer_port: bool = True, connections_max: int = 100) -> None:
        unused: Any = None
        frames = FrameReceiver(self.view(2), self.runtime, unused, lambda _: None)
        self.listener = PeerListener(
            frames, self.credentials(2), self.audited.append, connections_max, self.revoked[2]
        )
        if peer_port:
            self.listener.start(self.address)
        self._stack.push_async_callback(self.listener.stop)
        server = grpc.aio.server(options=build_server_options(100, PEER_OPTIONS))
        service = PeerService(self.view(2), frames, self.listener, unused, unused, unused)
        peer_service_pb2_grpc.add_PeerServiceServicer_to_server(service, server)
        add_port(server, self.grpc_address, self.credentials(2))
        await server.start()
        self._stack.push_async_callback(server.stop, 0)

    async def start_link(self, until: LinkState) -> None:
        self.port_network.listen(1, 2, self.address)
        peer = Peer(2, "n2", self.grpc_network.listen(1, 2, self.grpc_address))
        metric = NodeMetrics(self.registry).peer_transport
        self.link = PeerLink(
            peer,
            self.view(1),
            self.credentials(1),
            self.events.append,
            metric,
            revoked=self.revoked[1],
        )
        running = asyncio.create_task(self.link.run())
        self._stack.push_async_callback(asyncio.wait, [running])
        self._stack.callback(running.cancel)
        await self.wait_for(until)

    async def wait_for(self, state: LinkState) -> None:
        await wait_until(lambda: self.link.state is state)

    def send(self, body_bytes: int = 0) -> None:
        """Send the next numbered frame: on the bulk stream if it has a body."""
        self.sent += 1
        frame = raft_pb2.ExchangeRequest(envelopes=[raft_pb2.Envelope(term=self.sent)])
        if body_bytes:
            frame.envelopes[0].append_entries.entries.add(payload=bytes(body_bytes))
        self.link.send(frame)

    async def send_until(self, state: LinkState) -> None:
        """Send a few frames every millisecond, until the link has reached a state."""
        async with asyncio.timeout(20):
            while self.link.state is not state:
                for _ in range(3 if self.link._up else 0):
                    self.send()
                await asyncio.sleep(0.001)

    @property
    def numbers(self) -> list[int]:
        """The numbers of the frames that consensus would accept, in their order of arrival."""
        accepted, newest = [], 0
        for each in self.runtime.received:
            newest = max(newest, each.session)
            if each.session == newest:
                accepted.append(each.frame.envelopes[0].term)
        return accepted

    async def assert_delivers(self) -> None:
        self.send()
        await wait_until(lambda: self.sent in self.numbers)


@asynccontextmanager
async def prepare_nodes(certs: Path | None, patch: pytest.MonkeyPatch) -> AsyncIterator[TwoNodes]:
    """Yield two nodes that are not started, and fail if a callback of the loop raises."""
    if certs is not None:
        authority.ensure(certs, authority.names_of([1, 2, 3, 9]))
    failures: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: failures.append(context))
    async with AsyncExitStack() as stack:
        yield TwoNodes(certs, stack, patch)
    # gRPC's poller has spurious wake-ups in a process that has used several loops.
    assert [each for each in failures if "PollerCompletionQueue" not in str(each)] == []


def with_nodes(*setups: str) -> Callable[..., Any]:
    """Run an asynchronous test with two nodes, once for each of the given keys of SETUPS."""

    def decorate(test: Callable[[TwoNodes], Awaitable[None]]) -> Any:
        @pytest.mark.parametrize(("run", "secure"), [SETUPS[each] for each in setups], ids=setups)
        def run_test(run: Any, secure: bool, tmp_path: Path, monkeypatch: Any) -> None:
            async def main() -> None:
                async with prepare_nodes(
                    tmp_path / "certs" if secure else None, monkeypatch
                ) as nodes:
                    await test(nodes)

            monkeypatch.setattr(link, "PORT_RETRY_MIN_S", 0.02)
            monkeypatch.setattr(link, "PORT_RETRY_MAX_S", 0.1)
            run(main())

        functools.update_wrapper(run_test, test, updated=())
        del run_test.__wrapped__  # pytest must see the parameters of the wrapper.
        return run_test

    return decorate


async def wait_disconnected(reader: asyncio.StreamReader) -> None:
    """Wait until the server closes the connection."""
    async with asyncio.timeout(10):
        with suppress(ConnectionError):
            await reader.read()


# ---- the choice of the transport -----------------------------------------------------------------


@with_nodes(*SETUPS)
async def test_switches_lose_and_reorder_no_frame(nodes: TwoNodes) -> None:
    """The switch to the peer port and the renewal of a session keep all frames in order, and do not
    report the peer as down.
    """
    nodes.patch.setattr(link, "DRAIN_S_MAX", 20.0)
    nodes.patch.setattr(link, "SESSION_AGE_S", 0.1)
    await nodes.start_receiver()
    await nodes.port_network.cut(BOTH_WAYS)
    await nodes.start_link(LinkState.CONNECTING)
    nodes.runtime.capacity.clear()  # The switch begins while frames of the old session are unread.
    for _ in range(5):
        nodes.send()
    await nodes.port_network.heal()
    await wait_until(lambda: not isinstance(nodes.link._control._stream, GrpcStream))
    nodes.send()
    nodes.runtime.capacity.set()
    await nodes.send_until(LinkState.FRAMED)
    async with asyncio.timeout(20):
        while len(nodes.events) < 3:
            nodes.send()
            await asyncio.sleep(0)
    await nodes.assert_delivers()
    assert nodes.numbers == list(range(1, nodes.sent + 1))
    assert len({each.session for each in nodes.runtime.received}) >= 3
    assert set(nodes.events) == {PeerUp(2)}
    (metric,) = (each for each in nodes.registry.collect() if "peer_transport" in each.name)
    assert [(each.labels, each.value) for each in metric.samples] == [
        ({"peer": "n2", "transport": "framed", "reason": "connected"}, 1)
    ]


@with_nodes("tls")
async def test_a_peer_without_a_port_is_reached_over_grpc(nodes: TwoNodes) -> None:
    """A peer that offers no port receives its frames over gRPC."""
    await nodes.start_receiver(peer_port=False)
    await nodes.start_link(LinkState.NOT_OFFERED)
    await nodes.assert_delivers()


@with_nodes("tls")
async def test_a_silent_port_delays_nothing(nodes: TwoNodes) -> None:
    """Frames use gRPC while an attempt to reach the port hangs, and the port once it responds."""
    await nodes.port_network.cut(BOTH_WAYS)
    await nodes.start_receiver()
    await nodes.start_link(LinkState.CONNECTING)
    await nodes.assert_delivers()
    assert nodes.link.state is LinkState.CONNECTING
    await nodes.port_network.heal()
    await nodes.wait_for(LinkState.FRAMED)
    await nodes.assert_delivers()
    assert PeerDown(2) not in nodes.events


@with_nodes("tls")
async def test_a_closed_port_is_tried_again(nodes: TwoNodes) -> None:
    """A link reports a port that refuses it, and switches when the port opens."""
    await nodes.start_receiver()
    await nodes.listener.stop()
    await nodes.start_link(LinkState.UNREACHABLE)
    await nodes.assert_delivers()
    nodes.listener.start(nodes.address)
    await nodes.wait_for(LinkState.FRAMED)
    await nodes.assert_delivers()
    assert PeerDown(2) not in nodes.events


@with_nodes("tls")
async def test_a_stalled_port_falls_back_to_grpc(nodes: TwoNodes) -> None:
    """If only the port goes silent, the link uses gRPC until the port works again, and frames that
    arrive late do not count.
    """
    nodes.patch.setattr(framing, "ACK_INTERVAL_S", 0.02)
    nodes.patch.setattr(framed_stream, "STALL_S", 0.1)
    await nodes.start_receiver()
    await nodes.start_link(LinkState.FRAMED)
    log = Mock()
    nodes.patch.setattr("mailraft.node.peers.link.log.log", log)
    await nodes.port_network.cut(BOTH_WAYS)
    await nodes.send_until(LinkState.STALLED)
    assert logging.WARNING in [each.args[0] for each in log.call_args_list]
    await nodes.assert_delivers()
    await nodes.port_network.heal()
    await nodes.wait_for(LinkState.FRAMED)
    await nodes.assert_delivers()
    assert nodes.numbers == sorted(nodes.numbers)
    assert PeerDown(2) not in nodes.events


@pytest.mark.slow
@with_nodes("tls")
async def test_keepalives_detect_a_dead_peer(nodes: TwoNodes) -> None:
    """Idle streams stay open, and both ends close them when the network goes silent."""
    nodes.patch.setattr(framing, "ACK_INTERVAL_S", 0.02)
    nodes.patch.setattr(framing, "KEEPALIVE_TICK_S", 0.2)
    await nodes.start_receiver()
    await nodes.start_link(LinkState.FRAMED)
    await asyncio.sleep(6 * framing.KEEPALIVE_TICK_S)
    assert nodes.events == [PeerUp(2), PeerUp(2)]
    await nodes.grpc_network.cut(BOTH_WAYS)
    await nodes.port_network.cut(BOTH_WAYS)
    await wait_until(lambda: PeerDown(2) in nodes.events)
    await wait_until(lambda: not nodes.listener._tasks)


@with_nodes(*SETUPS)
async def test_a_broken_stream_is_reported(nodes: TwoNodes) -> None:
    """Consensus learns that a framed stream broke, which is what makes failover fast."""
    await nodes.start_receiver()
    await nodes.start_link(LinkState.FRAMED)
    await nodes.listener.stop()
    await nodes.wait_for(LinkState.UNREACHABLE)
    assert nodes.events == [PeerUp(2), PeerUp(2), PeerDown(2), PeerUp(2)]
    await nodes.assert_delivers()


# ---- limits --------------------------------------------------------------------------------------


@pytest.mark.slow
@with_nodes("tls", "plain")
async def test_a_full_inbox_pushes_back_on_the_sender(nodes: TwoNodes) -> None:
    """A receiver without capacity stops reading until the sender's queue is full, and then receives
    every frame that was queued, in order.
    """
    nodes.patch.setattr(framed_stream, "STALL_S", 60.0)
    nodes.patch.setattr(link, "BULK_QUEUE_BYTES_MAX", 4 * MIB)
    await nodes.start_receiver()
    await nodes.start_link(LinkState.FRAMED)
    nodes.runtime.capacity.clear()
    while nodes.link._bulk.size_bytes < 2 * MIB:
        assert nodes.sent < 100, "the receiver buffers without a limit"
        nodes.send(MIB)
        await asyncio.sleep(0.01)
    assert nodes.numbers == []
    nodes.runtime.capacity.set()
    await wait_until(lambda: len(nodes.numbers) == nodes.sent)
    assert nodes.numbers == list(range(1, nodes.sent + 1))


@with_nodes(*SETUPS)
async def test_a_malformed_frame_closes_the_stream(nodes: TwoNodes) -> None:
    """An oversized or unparsable frame ends the stream, and nothing after it is delivered."""
    await nodes.start_receiver()
    valid = encode_frame(raft_pb2.ExchangeRequest(envelopes=[{"term": 1}]).SerializeToString())
    for malformed in ((framing.PEER_MESSAGE_BYTES_MAX + 1).to_bytes(4), encode_frame(b"\xff")):
        nodes.runtime.received.clear()
        async with connect(nodes.address, nodes.tls()) as (reader, writer):
            writer.write(encode_hello(CLUSTER, 1, 2))
            assert not (await read_reply(reader)).rejection
            writer.write(valid + malformed + valid)
            await wait_disconnected(reader)
        assert nodes.numbers == [1]


@with_nodes("plain")
async def test_no_frame_follows_a_malformed_one_after_back_pressure(nodes: TwoNodes) -> None:
    """Buffered frames are dropped if the malformed frame is read while the stream is paused."""
    receiver = SimpleNamespace(runtime=nodes.runtime, deliver=Mock())
    connection = listener._Connection(receiver)
    transport = Mock(is_closing=lambda: transport.abort.called)
    transport.abort.side_effect = lambda: asyncio.get_running_loop().call_soon(
        connection.connection_lost, None
    )
    connection.connection_made(transport)
    connection.accept(peer_service_pb2.HelloReply(), 1, 1)
    valid = encode_frame(raft_pb2.ExchangeRequest(envelopes=[{"term": 1}]).SerializeToString())
    nodes.runtime.capacity.clear()
    connection.data_received(valid + encode_frame(b"\xff"))
    nodes.runtime.capacity.set()
    connection.data_received(valid)  # TLS can pass on decrypted bytes after reading was paused.
    await connection.run()
    assert receiver.deliver.call_count == 1


@with_nodes("tls", "asyncio")
async def test_connections_are_limited_in_time(nodes: TwoNodes) -> None:
    """The port closes a connection without a handshake, one without a Hello, and an old one."""
    await nodes.start_receiver()
    with nodes.patch.context() as patch:
        patch.setattr(listener, "HANDSHAKE_S_MAX", 0.05)
        async with connect(nodes.address, None) as (reader, _):
            await wait_disconnected(reader)
    with nodes.patch.context() as patch:
        patch.setattr(framing, "HELLO_S_MAX", 0.05)
        async with connect(nodes.address, nodes.tls()) as (reader, _):
            await wait_disconnected(reader)
    nodes.patch.setattr(listener, "CONNECTION_S_MAX", 0.05)
    async with connect(nodes.address, nodes.tls()) as (reader, writer):
        writer.write(encode_hello(CLUSTER, 1, 2))
        assert not (await read_reply(reader)).rejection
        await wait_disconnected(reader)


@with_nodes("tls")
async def test_connections_are_limited_in_number(nodes: TwoNodes) -> None:
    """Unauthenticated connections have a limit of their own, and disturb no open stream."""
    await nodes.start_receiver(connections_max=4)
    await nodes.start_link(LinkState.FRAMED)
    hello = encode_hello(CLUSTER, 3, 2)
    for unauthenticated_max, idle in ((1, 1), (100, 2)):
        nodes.patch.setattr(listener, "UNAUTHENTICATED_MAX", unauthenticated_max)
        async with AsyncExitStack() as stack:
            for _ in range(idle):
                await stack.enter_async_context(connect(nodes.address, None))
            assert await greet(nodes.address, nodes.tls("node-3"), hello) == "disconnected"
            await nodes.assert_delivers()
        await wait_until(lambda: len(nodes.listener._tasks) == 2)
    assert await greet(nodes.address, nodes.tls("node-3"), hello) == "accepted"


@with_nodes("plain")
async def test_an_unusable_address_is_an_error(nodes: TwoNodes) -> None:
    """The port is never opened in plaintext off loopback, and a port in use names its setting."""
    await nodes.start_receiver()
    with pytest.raises(InsecureAddressError):
        nodes.listener.start("192.0.2.7:1")
    with pytest.raises(PeerPortError) as raised:
        nodes.listener.start(nodes.address)
    assert raised.value.setting == "peer_address"


# ---- identities ----------------------------------------------------------------------------------


@with_nodes("tls")
async def test_only_a_genuine_peer_is_admitted(nodes: TwoNodes) -> None:
    """The port checks the role, the node's name, the cluster, the map and the feature level, and
    delivers no frame of a rejected sender.
    """
    await nodes.start_receiver()
    frame = encode_frame(raft_pb2.ExchangeRequest(envelopes=[{"term": 1}]).SerializeToString())
    hello = encode_hello(CLUSTER, 1, 2)
    for name, first, expected in (
        ("client", hello, "the role service may not call"),
        ("router", hello, "the role router may not call"),
        ("admin", hello, "the role operator may not call"),
        ("node-3", hello, "not that of node 1"),
        ("node-9", encode_hello(CLUSTER, 9, 2), "the call is from node 9"),
        ("node-1", encode_hello(CLUSTER, 1, 3), "this is node 2"),
        ("node-1", encode_hello("theirs", 1, 2), "another cluster"),
        ("node-1", encode_hello(CLUSTER, 1, 2, level=1), "supports only 1"),
        ("node-1", frame, "must begin with a Hello"),
        ("node-1", (framing.HELLO_BYTES_MAX + 1).to_bytes(4), "must begin with a Hello"),
    ):
        async with connect(nodes.address, nodes.tls(name)) as (reader, writer):
            writer.write(first)
            assert expected in (await read_reply(reader)).rejection
            writer.write(hello + frame)
    assert await greet(nodes.address, None, hello + frame) == "disconnected"
    anonymous = ssl.create_default_context(cafile=nodes.certs / "ca.pem")
    assert await greet(nodes.address, anonymous, hello + frame) == "disconnected"
    assert await greet(nodes.address, nodes.tls(), hello) == "accepted"
    assert nodes.numbers == []
    assert [str(each.caller) for each in nodes.audited] == [
        "service/client",
        "router/router",
        "operator/admin",
    ]


@with_nodes("tls")
async def test_a_new_authority_needs_no_restart(nodes: TwoNodes) -> None:
    """Both ends use the new certificates for new sessions, and the old CA is no longer trusted."""
    await nodes.start_receiver()
    await nodes.start_link(LinkState.FRAMED)
    old = shutil.copytree(nodes.certs, nodes.certs.with_name("old"))
    for step in (Step.TRUST, Step.SIGN, Step.FORGET):
        authority.roll(nodes.certs, step)
    # The old client trusts the server, so only the server can reject the connection.
    shutil.copy(nodes.certs / "ca.pem", old)
    hello = encode_hello(CLUSTER, 3, 2)
    assert await greet(nodes.address, create_tls_context(old, "node-3"), hello) == "disconnected"
    assert await greet(nodes.address, nodes.tls("node-3"), hello) == "accepted"
    for task in nodes.listener._tasks:
        task.cancel()
    await wait_until(lambda: PeerDown(2) in nodes.events)
    await nodes.wait_for(LinkState.FRAMED)
    await nodes.assert_delivers()
    (nodes.certs / "node-2.key").write_text("half written")
    assert await greet(nodes.address, nodes.tls("node-3"), hello) == "accepted"


@with_nodes(*SETUPS)
async def test_stopping_closes_a_connection_at_every_stage(nodes: TwoNodes) -> None:
    """A connection that arrives just before the port stops is closed, and its socket not leaked."""
    receiver = FrameReceiver(nodes.view(2), nodes.runtime, None, lambda _: None)
    for iterations in range(10):
        port = PeerListener(receiver, nodes.credentials(2), nodes.audited.append, 10)
        port.start(f"{ports.LOOPBACK}:0")
        await asyncio.sleep(0)
        with socket.create_connection((ports.LOOPBACK, port.port)) as client:
            client.setblocking(False)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await port.stop()
            with suppress(ConnectionResetError):
                async with asyncio.timeout(10):
                    assert await asyncio.get_running_loop().sock_recv(client, 1) == b""
    gc.collect()  # A leaked socket warns, which fails the test.


# ---- revoked certificates ------------------------------------------------------------------------


def revoke(nodes: TwoNodes, name: str, *, at: int) -> None:
    """Make one node refuse a certificate."""
    assert nodes.certs is not None
    serial = next(each.serial for each in authority.inspect(nodes.certs) if each.name == name)
    nodes.revoked[at].update([Revocation(serial=serial)])


@with_nodes("tls", "asyncio")
async def test_a_revocation_closes_the_connections_of_a_sender(nodes: TwoNodes) -> None:
    """An open connection ends although it would not time out, and a new one is rejected."""
    nodes.patch.setattr(framing, "KEEPALIVE_TICK_S", 3_600.0)
    await nodes.start_receiver()
    hello = encode_hello(CLUSTER, 1, 2)
    async with connect(nodes.address, nodes.tls()) as (reader, writer):
        writer.write(hello)
        assert not (await read_reply(reader)).rejection
        revoke(nodes, "node-1", at=2)
        await wait_disconnected(reader)
    assert "has been revoked" in await greet(nodes.address, nodes.tls(), hello)
    assert ["revoked" in each.denial_reason for each in nodes.audited] == [True, True]


async def check_link_to_revoked_peer(nodes: TwoNodes, state: LinkState) -> None:
    """Check that a link ends, and opens no session until the peer has a new certificate."""
    await nodes.start_link(state)
    revoke(nodes, "node-3", at=1)
    await nodes.assert_delivers()
    revoke(nodes, "node-2", at=1)
    await nodes.wait_for(LinkState.DOWN)
    events = len(nodes.events)
    with pytest.raises(link.StreamError, match="node-2 with serial"):
        await nodes.link._open_session(nodes.link._create_grpc_stream)
    assert not any(isinstance(each, PeerUp) for each in nodes.events[events:])
    assert nodes.certs is not None
    authority.issue(nodes.certs, "node-2", Role.NODE)
    await nodes.wait_for(state)
    await nodes.assert_delivers()


@with_nodes("tls")
async def test_nothing_is_sent_to_a_revoked_peer_port(nodes: TwoNodes) -> None:
    """The sender checks the certificate of the server too."""
    await nodes.start_receiver()
    await check_link_to_revoked_peer(nodes, LinkState.FRAMED)


@with_nodes("tls")
async def test_nothing_is_sent_to_a_revoked_peer_over_grpc(nodes: TwoNodes) -> None:
    """The sender learns the server's certificate from a separate handshake."""
    await nodes.start_receiver(peer_port=False)
    await check_link_to_revoked_peer(nodes, LinkState.NOT_OFFERED)
