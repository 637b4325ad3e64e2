"""The sending end of a framed stream, which writes each frame directly to the socket."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from google.protobuf.message import DecodeError

from mailraft.internal.v1 import peer_service_pb2
from mailraft.node.peers import framing
from mailraft.node.peers.framing import FrameDecoder, FrameTooLargeError, encode_frame
from mailraft.node.peers.outgoing import OutgoingStream, StreamError
from mailraft.wire.credentials import TARGET_NAME
from mailraft.wire.tls_contexts import get_peer_certificate

# A stream counts as stalled if an acknowledgement that is due has not arrived after this time.
STALL_S = 1.0
# As with gRPC, a silent stream gets a keep-alive after 10 s, and is closed 5 s later.
_TICKS_UNTIL_KEEPALIVE = 2
# The peer's acknowledgement interval is measured on another clock.
_CLOCK_MARGIN = 1.05


class FramedStream(OutgoingStream, asyncio.Protocol):
    """A connection to the peer port of another node. Without `tls`, it is in plaintext."""

    _transport: asyncio.Transport

    def __init__(
        self, host: str, port: int, tls: ssl.SSLContext | None, get_allowance_s: Callable[[], float]
    ) -> None:
        super().__init__()
        self._get_allowance_s = get_allowance_s
        self._host, self._port, self._tls = host, port, tls
        self._loop = asyncio.get_running_loop()
        self._decoder = FrameDecoder(framing.HELLO_BYTES_MAX)
        self._reply: asyncio.Future[peer_service_pb2.HelloReply] = self._loop.create_future()
        self._is_connected = False
        self._silent_ticks = 0
        self._ack_due_s = 0.0  # The peer acknowledges whatever is written after this time.
        self._stall_timer: asyncio.TimerHandle | None = None
        self._keepalive_timer: asyncio.TimerHandle | None = None

    async def open(self, hello: bytes) -> peer_service_pb2.HelloReply:
        await self._loop.create_connection(
            lambda: self,
            self._host,
            self._port,
            ssl=self._tls,
            server_hostname=TARGET_NAME if self._tls is not None else None,
        )
        if self._tls is not None:
            self.server_certificate = get_peer_certificate(self._transport)
        self.write(hello)
        await asyncio.wait((self._reply, self.ended), return_when=asyncio.FIRST_COMPLETED)
        if not self._reply.done():
            raise StreamError(self.ended.result())
        return self._reply.result()

    def write(self, frame: bytes) -> None:
        # connection_lost is called one loop iteration after the transport has failed.
        if self._transport.is_closing():
            return
        self._transport.write(encode_frame(frame))
        if self._stall_timer is None and time.monotonic() > self._ack_due_s:
            self._start_stall_timer(0.0)

    def finish(self) -> None:
        if self._transport.is_closing():
            return
        if self._transport.can_write_eof():
            with suppress(OSError):  # The connection was reset, so the stream is about to end.
                self._transport.write_eof()
            self._cancel_timers()  # A keep-alive cannot be written any more.
        else:
            self._transport.close()  # TLS waits for the peer's close_notify.

    async def close(self) -> None:
        if self._is_connected:
            self._transport.abort()

    # ---- asyncio.Protocol ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._is_connected = self.is_writable = True
        self._keepalive_timer = self._loop.call_later(framing.KEEPALIVE_TICK_S, self._on_tick)

    def data_received(self, data: bytes) -> None:
        self._silent_ticks, self.is_stalled = 0, False
        self._ack_due_s = time.monotonic() + framing.ACK_INTERVAL_S * _CLOCK_MARGIN
        self._cancel_stall_timer()
        if self._reply.done():
            return  # Only acknowledgements follow the reply, and they have no content.
        self._decoder.feed(data)
        try:
            payload = self._decoder.next_frame()
            if payload is not None:
                self._reply.set_result(peer_service_pb2.HelloReply.FromString(payload))
        except FrameTooLargeError, DecodeError:
            self._fail("the response is not that of a mailraft peer port")

    def pause_writing(self) -> None:
        self.is_writable = False
        if self._stall_timer is None:  # No further write would start the timer.
            due_in_s = max(0.0, self._ack_due_s - time.monotonic())
            self._start_stall_timer(due_in_s)

    def resume_writing(self) -> None:
        self._cancel_stall_timer()
        self.is_writable = True
        self.on_writable()

    def connection_lost(self, exc: Exception | None) -> None:
        self._is_connected = False
        self._cancel_timers()
        self._end(str(exc or "the peer closed the connection"))

    # ---- failure detection -----------------------------------------------------------------------

    def _start_stall_timer(self, due_in_s: float) -> None:
        delay_s = due_in_s + STALL_S + self._get_allowance_s()
        self._stall_timer = self._loop.call_later(delay_s, self._on_stall)

    def _on_stall(self) -> None:
        self.is_stalled = True
        self.on_stalled()

    def _on_tick(self) -> None:
        self._silent_ticks += 1
        if self._silent_ticks > _TICKS_UNTIL_KEEPALIVE:
            self._fail("the peer did not acknowledge a keep-alive")
            return
        if self._silent_ticks == _TICKS_UNTIL_KEEPALIVE:
            self.write(b"")
        self._keepalive_timer = self._loop.call_later(framing.KEEPALIVE_TICK_S, self._on_tick)

    def _cancel_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def _cancel_timers(self) -> None:
        self._cancel_stall_timer()
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()

    def _fail(self, reason: str) -> None:
        self._end(reason)
        self._transport.abort()
