"""The sending end of a peer stream over gRPC (PeerService.Exchange), which every node accepts."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc

from mailraft.internal.v1 import peer_service_pb2
from mailraft.node.peers.framing import PEER_MESSAGE_BYTES_MAX
from mailraft.node.peers.outgoing import OutgoingStream, StreamError
from mailraft.wire import feature_levels
from mailraft.wire.credentials import OWN_CONNECTION, AnyCredentials, open_channel

PEER_OPTIONS = (
    ("grpc.max_receive_message_length", PEER_MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", PEER_MESSAGE_BYTES_MAX),
)
EXCHANGE_PATH = "/mailraft.internal.v1.PeerService/Exchange"
# A node sends the number of its peer port under this key in the response to a Hello.
PEER_PORT_KEY = "mailraft-peer-port"
_PORT_MAX = 65_535
_CALL_ERRORS = (grpc.aio.AioRpcError, asyncio.InvalidStateError)
_Call = grpc.aio.StreamUnaryCall[Any, Any]


class GrpcStream(OutgoingStream):
    """A call of PeerService.Exchange on a connection of its own.

    gRPC accepts one write at a time and must be awaited, so a task performs the writes.
    """

    def __init__(self, address: str, credentials: AnyCredentials) -> None:
        super().__init__()
        self._address, self._credentials = address, credentials
        self._channel: grpc.aio.Channel | None = None
        self._call: _Call | None = None
        self._writer: asyncio.Task[None] | None = None
        self._next_frame: bytes | None = None
        self._is_finishing = False
        self._has_work = asyncio.Event()

    async def open(self, hello: bytes) -> peer_service_pb2.HelloReply:
        options = (*PEER_OPTIONS, *OWN_CONNECTION)
        self._channel = open_channel(self._address, self._credentials, options)
        # The frames are already serialized.
        exchange = self._channel.stream_unary(EXCHANGE_PATH, None, None)
        call: _Call = exchange()  # type: ignore[call-arg]  # written to, not iterated
        self._call = call
        try:
            await call.write(hello)
            metadata = await call.initial_metadata()  # The peer sends it if it accepts the Hello.
            if call.done():
                await call  # This raises the error with which the peer rejected the stream.
        except _CALL_ERRORS as error:
            raise StreamError(_describe_error(error)) from None
        self._writer = asyncio.create_task(self._write_frames(call))
        self.is_writable = True
        return peer_service_pb2.HelloReply(
            feature_level=feature_levels.parse_peer_level(metadata),
            peer_port=_parse_port(dict(metadata or ()).get(PEER_PORT_KEY)),
        )

    def write(self, frame: bytes) -> None:
        self._next_frame, self.is_writable = frame, False
        self._has_work.set()

    def finish(self) -> None:
        self._is_finishing = True
        self._has_work.set()

    async def close(self) -> None:
        if self._writer is not None:
            self._writer.cancel()
        if self._call is not None:
            self._call.cancel()
        if self._channel is not None:
            await self._channel.close(None)
        if self._writer is not None:
            await asyncio.wait([self._writer])

    async def _write_frames(self, call: _Call) -> None:
        call.add_done_callback(lambda _: self._has_work.set())
        try:
            while not call.done():
                frame, self._next_frame = self._next_frame, None
                if frame is not None:
                    await call.write(frame)
                    self.is_writable = True
                    self.on_writable()
                elif self._is_finishing:
                    await call.done_writing()
                    break
                else:
                    self._has_work.clear()
                    await self._has_work.wait()
            await call
        except _CALL_ERRORS as error:
            self._end(_describe_error(error))
        finally:
            self._end("the stream was closed")


def _parse_port(value: object) -> int:
    is_number = isinstance(value, str) and value.isdecimal() and len(value) <= len(str(_PORT_MAX))
    port = int(str(value)) if is_number else 0
    return port if port <= _PORT_MAX else 0


def _describe_error(error: BaseException) -> str:
    if isinstance(error, grpc.aio.AioRpcError):
        return f"{error.code().name} {error.details()}"
    return str(error) or type(error).__name__
