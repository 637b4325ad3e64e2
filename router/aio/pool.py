"""Connections: two channels a node, calls bounded in number and in bytes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.message import Message

from mailraft.router.aio.tunnel import Tunnel
from mailraft.router.core.failures import UnreachableError
from mailraft.router.core.loads import Loads
from mailraft.router.core.methods import Method
from mailraft.wire import credentials as wire_credentials
from mailraft.wire import errors, tracing

if TYPE_CHECKING:
    from collections.abc import Iterator

CALLS_PER_NODE_MAX = 1_024
BYTES_PER_NODE_MAX = 128 * 1024 * 1024
STREAMS_PER_NODE_MAX = 1_024
# A node that lives accepts a connection in this time; TLS and a busy event loop included.
CONNECT_TIMEOUT_S = 1.0
# How often certificates are looked at, and how long calls under the old ones may go on.
CERTIFICATES_S = 1.0
OLD_CALLS_S = 60.0

Metadata = Sequence[tuple[str, str]]


class Node:
    """One node as it is reached from here. How it does is noted in `loads`."""

    def __init__(self, address: str, channel: grpc.aio.Channel, loads: Loads) -> None:
        self.address = address
        self.calls_in_flight = 0
        self.bytes_in_flight = 0
        self.streams = 0
        self._channel, self._loads = channel, loads
        self._callables: dict[Method, Any] = {}
        self._connecting: asyncio.Task[None] | None = None
        self._closed = False
        self._wanted = 0  # calls that could have used a new tunnel
        self._tunnel: Tunnel | None = None  # the newest
        self._tunnels: set[asyncio.Task[None]] = set()  # those that have not ended

    async def unary(
        self,
        method: Method,
        request: Message,
        timeout_s: float,
        metadata: Metadata,
        size_bytes: int = 0,
        *,
        frequent: bool = False,
    ) -> Message:
        """One call, one try. frequent: more will follow, and on nobody's behalf: it goes through a
        tunnel, if one is open.

        Raises OverloadedError or UnreachableError (not sent), LostError (fate not known), or what
        the node answers.
        """
        if (
            self.calls_in_flight >= CALLS_PER_NODE_MAX
            or self.bytes_in_flight + size_bytes > BYTES_PER_NODE_MAX
        ):
            raise errors.OverloadedError(f"{self.calls_in_flight} calls to {self.address} are open")
        self.calls_in_flight += 1
        self.bytes_in_flight += size_bytes
        try:
            await self._connect(timeout_s)
            began_s, tunnel = time.monotonic(), self._tunnel
            response: Message
            try:
                if frequent and tunnel is not None and tunnel.takes(size_bytes):
                    parent = dict(metadata).get(tracing.TRACEPARENT_KEY, "")
                    raw = await tunnel.call(
                        method.path, request.SerializeToString(), timeout_s, parent
                    )
                    response = method.response.FromString(raw)
                else:
                    call = self._callable(method)
                    response = await call(request, timeout=timeout_s, metadata=metadata)
            except grpc.aio.AioRpcError as error:
                raise self.failure(error, began_s) from None
            except errors.MailraftError as error:
                raise self._loads.failure(self.address, error, began_s) from None
            self._loads.answered(self.address)
            if frequent and (self._tunnel is None or self._tunnel.next_s <= began_s):
                self._open_tunnel()
            return response
        finally:
            self.calls_in_flight -= 1
            self.bytes_in_flight -= size_bytes

    async def stream(
        self, method: Method, request: Message, timeout_s: float | None, metadata: Metadata
    ) -> AsyncGenerator[Message, None]:
        """The responses of a server-streaming call. Errors as those of `unary`."""
        with self._stream_slot():
            await self._connect(timeout_s)
            call = self._callable(method)(request, timeout=timeout_s, metadata=metadata)
            try:
                async for response in call:
                    yield response
            except grpc.aio.AioRpcError as error:
                raise self.failure(error) from None
            finally:
                call.cancel()

    async def open_stream(self, method: Method, timeout_s: float | None, metadata: Metadata) -> Any:
        """A client-streaming or bidirectional grpc.aio call; `failure` translates its errors."""
        if self.streams >= STREAMS_PER_NODE_MAX:
            raise errors.OverloadedError(f"{self.streams} streams to {self.address} are open")
        await self._connect(timeout_s)
        call = self._callable(method)(timeout=timeout_s, metadata=metadata)
        self.streams += 1
        call.add_done_callback(self._stream_done)
        return call

    def failure(
        self, error: grpc.aio.AioRpcError, began_s: float | None = None
    ) -> errors.MailraftError:
        """What a failed call says: the node's own error, or UnreachableError or LostError."""
        return self._loads.failure(self.address, errors.from_rpc_error(error), began_s)

    async def close(self, grace_s: float | None = None) -> None:
        if grace_s is None and self._connecting is not None:
            self._connecting.cancel()
        self._closed = True
        if self._tunnel is not None:
            self._tunnel.retire()
        if grace_s is None:
            for task in self._tunnels:
                task.cancel()
        await self._channel.close(grace_s)
        if self._tunnels:
            await asyncio.wait(self._tunnels)

    # ---- inside ----------------------------------------------------------------------------------

    def _open_tunnel(self) -> None:
        self._wanted += 1
        if Tunnel.pays(self._wanted) and not self._closed:
            self._tunnel = Tunnel(self._channel)
            self._tunnels.add(self._tunnel.task)
            self._tunnel.task.add_done_callback(self._tunnels.discard)

    @contextmanager
    def _stream_slot(self) -> Iterator[None]:
        if self.streams >= STREAMS_PER_NODE_MAX:
            raise errors.OverloadedError(f"{self.streams} streams to {self.address} are open")
        self.streams += 1
        try:
            yield
        finally:
            self.streams -= 1

    def _stream_done(self, _: object) -> None:
        self.streams -= 1

    def _callable(self, method: Method) -> Any:
        found = self._callables.get(method)
        if found is None:
            found = getattr(self._channel, method.kind)(
                method.path,
                request_serializer=method.request.SerializeToString,
                response_deserializer=method.response.FromString,
            )
            self._callables[method] = found
        return found

    async def _connect(self, timeout_s: float | None) -> None:
        """Have a connection before anything is sent, so that its lack is known as such."""
        if self._channel.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
            return
        if self._connecting is None:
            self._connecting = asyncio.get_running_loop().create_task(self._wait_connected())
            self._connecting.add_done_callback(self._connected)
        limit_s = CONNECT_TIMEOUT_S if timeout_s is None else min(timeout_s, CONNECT_TIMEOUT_S)
        try:
            # Not wait_for, which may swallow a cancellation in Python 3.11.
            async with asyncio.timeout(limit_s):
                await asyncio.shield(self._connecting)
        except TimeoutError:
            self._loads.lost(self.address)
            raise UnreachableError(f"{self.address} does not accept connections") from None

    async def _wait_connected(self) -> None:
        while True:
            state = self._channel.get_state(try_to_connect=True)
            if state is grpc.ChannelConnectivity.READY:
                return
            if state in {
                grpc.ChannelConnectivity.TRANSIENT_FAILURE,
                grpc.ChannelConnectivity.SHUTDOWN,
            }:
                self._loads.lost(self.address)
                raise UnreachableError(f"{self.address} refuses connections")
            await self._channel.wait_for_state_change(state)

    def _connected(self, task: asyncio.Task[None]) -> None:
        self._connecting = None
        if not task.cancelled():
            task.exception()  # seen, even if nobody waits any more


class Pool:
    """The nodes, by address."""

    def __init__(self, credentials: wire_credentials.AnyCredentials) -> None:
        self.loads = Loads(time.monotonic)
        self._credentials = credentials
        self._nodes: dict[tuple[str, bool], Node] = {}
        self._stamp = credentials.stamp()
        self._looked_s = float("-inf")
        self._closing: set[asyncio.Task[None]] = set()

    def node(self, address: str, *, streams: bool = False) -> Node:
        """The node at an address; its channel connects when it is first used.

        streams: over another connection. HTTP/2 limits what is open on each, and streams that stay
        open would leave no room for calls.
        """
        self._follow_certificates()
        found = self._nodes.get((address, streams))
        if found is None:
            options = wire_credentials.OWN_CONNECTION if streams else ()
            channel = wire_credentials.open_channel(address, self._credentials, options)
            found = self._nodes[address, streams] = Node(address, channel, self.loads)
        return found

    def _follow_certificates(self) -> None:
        """Once they are changed, new calls go over new channels; old calls end on the old ones."""
        now_s = time.monotonic()
        if now_s < self._looked_s + CERTIFICATES_S:
            return
        self._looked_s = now_s
        stamp = self._credentials.stamp()
        if not stamp or stamp == self._stamp:
            return
        old, self._nodes, self._stamp = self._nodes, {}, stamp
        for node in old.values():
            task = asyncio.create_task(node.close(OLD_CALLS_S))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def keep(self, addresses: Iterable[str]) -> None:
        """Close the channels of nodes that are gone from the map and have nothing in flight."""
        kept = set(addresses)
        for key, node in list(self._nodes.items()):
            if node.address not in kept and not node.calls_in_flight and not node.streams:
                del self._nodes[key]
                await node.close()

    async def close(self) -> None:
        nodes, self._nodes = self._nodes, {}
        for node in nodes.values():
            await node.close()
