"""Receives serialized requests from gRPC, and enforces limits on their size and duration."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

from mailraft.wire import errors, limits
from mailraft.wire.credentials import MESSAGE_OVERHEAD_BYTES
from mailraft.wire.server.rate_limits import CallerLimiter, CallerUsage, OpenCall

REQUEST_MAX_BYTES = limits.RPC_MAX_BYTES + MESSAGE_OVERHEAD_BYTES
# A unary request must arrive completely within this time.
RECEIVE_TIMEOUT_S = 30.0
# After the server has waited this long in total for an upload, the minimum rate applies.
UPLOAD_GRACE_S = 30.0
UPLOAD_BYTES_PER_S_MIN = 32 * 1024
# This is the longest pause between two reads from a stream that exceeds its byte rate.
PAUSE_MAX_S = 5.0
DRAIN_IDLE_S = 0.1  # After this long without data, the caller is not in the middle of a write.
# A caller that keeps sending for longer sees a failed write instead of the error.
DRAIN_MAX_S = 2.0


async def receive_request(
    context: Any, bytes_max: int | None, timeout: asyncio.Timeout | None = None
) -> bytes:
    """Read the single serialized request of a call.

    Raises DeadlineExceededError if it arrives too slowly, BadFieldError if there is none, and
    LimitReachedError if it is too large.
    """
    try:
        async with timeout or asyncio.timeout(RECEIVE_TIMEOUT_S):
            raw = await context.read()
    except TimeoutError:
        raise errors.DeadlineExceededError(
            f"the request was not received within {RECEIVE_TIMEOUT_S:.0f} s"
        ) from None
    if not isinstance(raw, bytes):
        raise errors.BadFieldError("the call ended without a request")
    if error := _check_size(raw, bytes_max):
        del raw  # The traceback would keep it in memory until a garbage collection.
        raise error
    return raw


def _check_size(raw: bytes, bytes_max: int | None) -> errors.LimitReachedError | None:
    """Return the error for a request that is too large."""
    if bytes_max is None or len(raw) <= bytes_max:
        return None
    return errors.LimitReachedError(
        f"the request has {len(raw)} bytes, but the limit is {bytes_max}; split it, or send "
        "large messages in a separate call of DeliverMessages or AppendMessages",
        metadata={"limit": "message_bytes", "max": str(bytes_max)},
    )


class RequestStream:
    """An async iterator over the parsed requests of a client stream, with size and rate limits.

    In addition to gRPC's errors, iteration can raise BadFieldError, LimitReachedError,
    DeadlineExceededError and OverloadedError.
    """

    is_upload = False  # An upload must sustain UPLOAD_BYTES_PER_S_MIN.
    open_call: OpenCall | None = None
    # This waits until the server may work on a request. No seat is held while the client sends.
    wait_for_turn: Callable[[Any], Awaitable[None]] | None = None

    def __init__(
        self,
        parse: Callable[[bytes], Any],
        read: Callable[[], Awaitable[Any]],
        callers: CallerLimiter,
        usage: CallerUsage | None,
        bytes_max: int | None,
    ) -> None:
        self._parse = parse
        self._read = read
        self._callers, self._usage = callers, usage
        self._bytes_max = bytes_max
        self._ended = False
        self._bytes, self._waited_s = 0, 0.0

    def hold(self, size_bytes: int) -> None:
        """Reserve memory that the handler keeps until the call ends, or raise OverloadedError."""
        if self.open_call is not None:
            self.open_call.hold(size_bytes)

    def __aiter__(self) -> RequestStream:
        return self

    async def __anext__(self) -> Any:
        if self._ended:
            raise StopAsyncIteration
        if self.open_call is not None:
            self.open_call.release_seat()
        try:
            raw = await self._read_next()
        except asyncio.CancelledError, errors.OverloadedError:
            # The cancelled read is still pending in gRPC, so no other may start.
            self._ended = True
            raise
        if not isinstance(raw, bytes):
            self._ended = True
            raise StopAsyncIteration
        if error := _check_size(raw, self._bytes_max):
            del raw  # The traceback would keep it in memory while the stream is drained.
            raise error
        request = self._parse(raw)
        if self.wait_for_turn is not None:
            await self.wait_for_turn(request)
        return request

    async def _read_next(self) -> Any:
        if self._usage is None:
            return await self._read()
        started_s = time.monotonic()
        raw = await self._read()
        self._waited_s += time.monotonic() - started_s
        if isinstance(raw, bytes):
            self._bytes += len(raw)
            required_bytes = UPLOAD_BYTES_PER_S_MIN * (self._waited_s - UPLOAD_GRACE_S)
            if self.is_upload and self._bytes < required_bytes:
                raise errors.DeadlineExceededError(
                    f"the upload is too slow: less than {UPLOAD_BYTES_PER_S_MIN} bytes per second"
                )
            pause_s = self._callers.throttle_stream(self._usage, len(raw))
            # An oversized message must not stay in memory during a pause.
            if pause_s and not _check_size(raw, self._bytes_max):
                await asyncio.sleep(min(pause_s, PAUSE_MAX_S))
        return raw


async def read_raw_requests(context: Any) -> AsyncIterator[bytes]:
    """Yield the serialized requests of a call without parsing them, so that they can be
    discarded.
    """
    while isinstance(raw := await context.read(), bytes):
        yield raw


async def drain(requests: AsyncIterator[Any]) -> None:
    """Discard the rest of a rejected stream until it ends, goes idle or exceeds a time limit.

    If a stream ends while the client is writing, the client sees a failed write (in grpc.aio,
    INTERNAL without details) instead of the real error. This function never raises.
    """
    if isinstance(requests, RequestStream):
        requests.wait_for_turn = None  # Waiting for a seat would look like an idle stream.
    with suppress(Exception):  # The stream ended, timed out or failed, so nothing is left to read.
        async with asyncio.timeout(DRAIN_MAX_S):
            while True:
                async with asyncio.timeout(DRAIN_IDLE_S):
                    await anext(requests)
