"""The connection pool, which has two channels per node and limits the calls and bytes in flight."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import grpc
from google.protobuf.message import Message

from mailraft.common.concurrency import wait_shielded
from mailraft.router.aio.tunnel import ClientTunnel
from mailraft.router.core.failures import ConnectFailedError
from mailraft.router.core.loads import NodeLoads
from mailraft.router.core.methods import ApiMethod
from mailraft.wire import credentials as wire_credentials
from mailraft.wire import errors, tracing
from mailraft.wire.grpc_wakeups import wakeup_socket

if TYPE_CHECKING:
    from collections.abc import Iterator

CALLS_PER_NODE_MAX = 1_024
BYTES_PER_NODE_MAX = 128 * 1024 * 1024
STREAMS_PER_NODE_MAX = 1_024
# A live node accepts a connection within this time, even with TLS and a busy event loop.
CONNECT_TIMEOUT_S = 1.0
# Certificates are checked for changes at the first interval. After a change, calls on the old
# connections get the second interval to finish.
CERTIFICATE_CHECK_INTERVAL_S = 1.0
OLD_CONNECTION_GRACE_S = 60.0

Metadata = Sequence[tuple[str, str]]


class NodeConnection:
    """One gRPC channel to a node. The outcome of every call is recorded in `loads`."""

    def __init__(
        self, address: str, channel: grpc.aio.Channel, loads: NodeLoads, metadata: Metadata = ()
    ) -> None:
        self._metadata = metadata
        self.address = address
        self.calls_in_flight = 0
        self.bytes_in_flight = 0
        self.streams = 0
        self._channel, self._loads = channel, loads
        self._callables: dict[ApiMethod, Any] = {}
        self._connecting: asyncio.Task[None] | None = None
        self._closed = False
        self._tunnel_demand = 0  # This counts the calls that could have used a new tunnel.
        self._tunnel: ClientTunnel | None = None  # This is the newest tunnel.
        self._tunnels: set[asyncio.Task[None]] = set()  # These tunnels have not ended yet.

    async def unary(
        self,
        method: ApiMethod,
        request: Message,
        timeout_s: float,
        metadata: Metadata,
        size_bytes: int = 0,
        *,
        frequent: bool = False,
        is_large: bool = False,
    ) -> Message:
        """Make one attempt of a unary call and return the response.

        Set `frequent` if similar calls will follow and the call is not made on behalf of another
        caller. The call then uses a tunnel, a long-lived stream that multiplexes unary calls, if
        one is open. With `is_large`, gRPC frees its copy of the request as soon as it is sent.

        Raises:
            OverloadedError: Too many calls or bytes are in flight, so the request was not sent.
            UnreachableError: There is no connection, so the request was not sent.
            LostError: The outcome of the request is unknown.
            MailraftError: The node returned an error.
        """
        if (
            self.calls_in_flight >= CALLS_PER_NODE_MAX
            or self.bytes_in_flight + size_bytes > BYTES_PER_NODE_MAX
        ):
            raise errors.OverloadedError(
                f"too many calls or bytes are in flight to {self.address} "
                f"({self.calls_in_flight} calls)"
            )
        wakeup_socket.record_call()
        self.calls_in_flight += 1
        self.bytes_in_flight += size_bytes
        try:
            await self._connect(timeout_s)
            started_s, tunnel = time.monotonic(), self._tunnel
            response: Message
            try:
                if frequent and tunnel is not None and tunnel.accepts(size_bytes):
                    parent = dict(metadata).get(tracing.TRACEPARENT_KEY, "")
                    raw = await tunnel.call(
                        method.path, request.SerializeToString(), timeout_s, parent
                    )
                    response = method.response.FromString(raw)
                elif is_large:
                    response = await self._call_large(method, request, timeout_s, metadata)
                else:
                    call = self._get_callable(method)
                    response = await call(
                        request, timeout=timeout_s, metadata=(*metadata, *self._metadata)
                    )
            except grpc.aio.AioRpcError as error:
                raise self.classify_failure(error, started_s) from None
            except errors.MailraftError as error:
                raise self._loads.record_failure(self.address, error, started_s) from None
            self._loads.record_response(self.address)
            if frequent and (self._tunnel is None or self._tunnel.replace_after_s <= started_s):
                self._open_tunnel()
            return response
        finally:
            self.calls_in_flight -= 1
            self.bytes_in_flight -= size_bytes

    async def stream(
        self, method: ApiMethod, request: Message, timeout_s: float | None, metadata: Metadata
    ) -> AsyncGenerator[Message]:
        """Yield the responses of a server-streaming call. It raises the same errors as `unary`."""
        with self._hold_stream_slot():
            await self._connect(timeout_s)
            call = self._get_callable(method)(
                request, timeout=timeout_s, metadata=(*metadata, *self._metadata)
            )
            try:
                async for response in call:
                    wakeup_socket.record_call()
                    yield response
            except grpc.aio.AioRpcError as error:
                raise self.classify_failure(error) from None
            finally:
                call.cancel()

    async def open_stream(
        self, method: ApiMethod, timeout_s: float | None, metadata: Metadata
    ) -> Any:
        """Start a client-streaming or bidirectional call and return the grpc.aio call object.

        The caller converts the errors of that call with `classify_failure`.
        """
        if self.streams >= STREAMS_PER_NODE_MAX:
            raise errors.OverloadedError(
                f"too many streams to {self.address} are open ({self.streams})"
            )
        await self._connect(timeout_s)
        call = self._get_callable(method)(timeout=timeout_s, metadata=(*metadata, *self._metadata))
        self.streams += 1
        call.add_done_callback(self._on_stream_done)
        return call

    def classify_failure(
        self, error: grpc.aio.AioRpcError, started_s: float | None = None
    ) -> errors.MailraftError:
        """Convert a gRPC error to the node's own error, a ConnectFailedError or a LostError."""
        return self._loads.record_failure(self.address, errors.from_rpc_error(error), started_s)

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

    # ---- internals -------------------------------------------------------------------------------

    async def _call_large(
        self, method: ApiMethod, request: Message, timeout_s: float, metadata: Metadata
    ) -> Message:
        """Make a unary call as one with a response stream, which is the same for the server.

        A unary call keeps gRPC's buffer until the response arrives. A request stream would also
        free the serialized request, but grpc.aio replaces an early refusal of it with INTERNAL.
        """
        stub: Any = self._channel.unary_stream(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.response.FromString,
        )
        call = stub(request, timeout=timeout_s, metadata=(*metadata, *self._metadata))
        try:
            responses: list[Message] = [each async for each in call]
        finally:
            call.cancel()
        if len(responses) != 1:
            raise errors.InternalError(f"{self.address} sent {len(responses)} responses to a call")
        return responses[0]

    def _open_tunnel(self) -> None:
        self._tunnel_demand += 1
        if ClientTunnel.is_worthwhile(self._tunnel_demand) and not self._closed:
            self._tunnel = ClientTunnel(self._channel, self._metadata)
            self._tunnels.add(self._tunnel.task)
            self._tunnel.task.add_done_callback(self._tunnels.discard)

    @contextmanager
    def _hold_stream_slot(self) -> Iterator[None]:
        if self.streams >= STREAMS_PER_NODE_MAX:
            raise errors.OverloadedError(
                f"too many streams to {self.address} are open ({self.streams})"
            )
        self.streams += 1
        try:
            yield
        finally:
            self.streams -= 1

    def _on_stream_done(self, _: object) -> None:
        self.streams -= 1

    def _get_callable(self, method: ApiMethod) -> Any:
        stub = self._callables.get(method)
        if stub is None:
            stub = getattr(self._channel, method.kind)(
                method.path,
                request_serializer=method.request.SerializeToString,
                response_deserializer=method.response.FromString,
            )
            self._callables[method] = stub
        return stub

    async def _connect(self, timeout_s: float | None) -> None:
        """Wait until the channel is connected, or raise ConnectFailedError.

        Connecting before sending proves that a request was not sent if the node is unreachable.
        """
        if self._channel.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
            return
        if self._connecting is None:
            self._connecting = asyncio.get_running_loop().create_task(self._wait_connected())
            self._connecting.add_done_callback(self._on_connect_done)
        limit_s = CONNECT_TIMEOUT_S if timeout_s is None else min(timeout_s, CONNECT_TIMEOUT_S)
        try:
            async with asyncio.timeout(limit_s):
                await wait_shielded(self._connecting)
        except TimeoutError:
            self._loads.mark_suspect(self.address)
            raise ConnectFailedError(f"the connection to {self.address} timed out") from None

    async def _wait_connected(self) -> None:
        while True:
            state = self._channel.get_state(try_to_connect=True)
            if state is grpc.ChannelConnectivity.READY:
                return
            if state in {
                grpc.ChannelConnectivity.TRANSIENT_FAILURE,
                grpc.ChannelConnectivity.SHUTDOWN,
            }:
                self._loads.mark_suspect(self.address)
                raise ConnectFailedError(f"cannot connect to {self.address}")
            await self._channel.wait_for_state_change(state)

    def _on_connect_done(self, task: asyncio.Task[None]) -> None:
        self._connecting = None
        if not task.cancelled():
            task.exception()  # This marks the exception as retrieved even if no caller waits.


class ConnectionPool:
    """The connections to all nodes, indexed by address.

    `metadata` is added to every call, and `resolve` maps an address to the one that is dialed.
    """

    def __init__(
        self,
        credentials: wire_credentials.AnyCredentials,
        *,
        metadata: Metadata = (),
        resolve: Callable[[str], str] = str,
    ) -> None:
        self._metadata, self._resolve = metadata, resolve
        self.loads = NodeLoads(time.monotonic)
        self._credentials = credentials
        self._nodes: dict[tuple[str, bool], NodeConnection] = {}
        self._stamp = credentials.file_version()
        self._checked_s = float("-inf")
        self._closing: set[asyncio.Task[None]] = set()

    def get_connection(self, address: str, *, streams: bool = False) -> NodeConnection:
        """Return the connection to an address.

        Its channel connects on first use.

        With `streams`, a separate connection is returned. HTTP/2 limits the concurrent streams of a
        connection, so long-lived streams could otherwise block unary calls. Only that connection
        can send a request that is larger than RPC_MAX_BYTES.
        """
        self._reload_certificates()
        connection = self._nodes.get((address, streams))
        if connection is None:
            options = wire_credentials.BULK_CONNECTION if streams else ()
            channel = wire_credentials.open_channel(
                self._resolve(address), self._credentials, options
            )
            connection = self._nodes[address, streams] = NodeConnection(
                address, channel, self.loads, self._metadata
            )
        return connection

    def _reload_certificates(self) -> None:
        """Switch to new channels if the certificates have changed.

        Running calls keep the old ones.
        """
        now_s = time.monotonic()
        if now_s < self._checked_s + CERTIFICATE_CHECK_INTERVAL_S:
            return
        self._checked_s = now_s
        stamp = self._credentials.file_version()
        if not stamp or stamp == self._stamp:
            return
        old, self._nodes, self._stamp = self._nodes, {}, stamp
        for get_connection in old.values():
            task = asyncio.create_task(get_connection.close(OLD_CONNECTION_GRACE_S))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def retain(self, addresses: Iterable[str]) -> None:
        """Close the idle connections to all nodes that are not in `addresses`."""
        kept = set(addresses)
        for key, get_connection in list(self._nodes.items()):
            if (
                get_connection.address not in kept
                and not get_connection.calls_in_flight
                and not get_connection.streams
            ):
                del self._nodes[key]
                await get_connection.close()

    async def close(self) -> None:
        nodes, self._nodes = self._nodes, {}
        for get_connection in nodes.values():
            await get_connection.close()
