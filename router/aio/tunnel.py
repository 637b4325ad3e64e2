"""The client side of TunnelService, which sends unary calls as messages of one open stream.

A tunnel is only an optimization. Until the server confirms that the tunnel is open, and after it
has ended, calls are sent as ordinary RPCs. No call is therefore sent twice if a server does not
support tunnels.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from typing import Any
from weakref import WeakSet

import grpc

from mailraft.router.core.failures import LostError
from mailraft.v1 import tunnel_pb2 as pb
from mailraft.wire import errors, limits
from mailraft.wire.server.tunnel import PATH

# A tunnel accepts calls for this long. An idle client therefore holds no stream, and no tunnel
# outlives the grace period of an old connection or of replaced certificates.
TAKES_S = 30.0
# A larger request gains little from a tunnel and would delay the requests behind it.
REQUEST_MAX_BYTES = 256 * 1024
# If an open tunnel ends early, the next one is opened only after this delay.
REST_S = 1.0

# For a client that makes fewer calls than this, a tunnel is not worth its setup cost.
AFTER_CALLS = 8
# This limit is per process. Its clients share connections, and tunnels must not use up the streams
# that those connections allow.
TUNNELS_MAX = 256

_running: WeakSet[asyncio.Task[None]] = WeakSet()
_Answer = asyncio.Future[bytes]


class Tunnel:
    """One tunnel stream, which opens in the background.

    `replace_after_s` is the earliest time at which a new tunnel may replace this one.
    """

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.next_s = time.monotonic() + TAKES_S
        self._opened = self._retired = self._silent = False
        self._call_id = 0
        self._answers: dict[int, _Answer] = {}
        # Each request is queued with its deadline. None marks the end of the requests.
        self._unsent: asyncio.Queue[tuple[pb.TunnelRequest, float] | None] = asyncio.Queue()
        self.task = asyncio.create_task(self._run(channel))
        _running.add(self.task)
        self.task.add_done_callback(_running.discard)

    @staticmethod
    def pays(calls: int) -> bool:
        """Return True if a tunnel should be opened to a server that has answered `calls` calls."""
        return calls >= AFTER_CALLS and len(_running) < TUNNELS_MAX

    def takes(self, size_bytes: int) -> bool:
        """Return True if the tunnel can currently carry a request of this size."""
        room = max(len(self._answers), self._unsent.qsize()) < limits.TUNNEL_CALLS_MAX
        return room and self._opened and not self._retired and size_bytes <= REQUEST_MAX_BYTES

    async def call(self, path: str, request: bytes, timeout_s: float, traceparent: str) -> bytes:
        """Send a serialized request through the tunnel and return the serialized response.

        A failure raises the same error that errors.from_rpc_error returns for an ordinary RPC.
        """
        loop = asyncio.get_running_loop()
        asked = pb.TunnelRequest()
        call_id = asked.call_id = self._call_id = self._call_id + 1
        asked.method, asked.request, asked.traceparent = path, request, traceparent
        answer: _Answer = loop.create_future()
        self._answers[call_id] = answer
        self._unsent.put_nowait((asked, time.monotonic() + timeout_s))
        timer = loop.call_later(timeout_s, self._late, answer)
        try:
            return await answer
        finally:
            timer.cancel()
            del self._answers[call_id]
            if self._silent and not self._answers:
                self.task.cancel()

    def retire(self) -> None:
        """Stop accepting calls. The stream ends when the pending calls have their responses."""
        if not self._retired:
            self._retired = True
            self._unsent.put_nowait(None)
            if self._opened:
                self.next_s = min(self.next_s, time.monotonic() + REST_S)

    def _late(self, answer: _Answer) -> None:
        """Fail a call whose deadline has expired, and retire the tunnel.

        A healthy server responds before the deadline, so this server may be frozen. The stream is
        cancelled when no call waits any more, so that the server does not execute abandoned
        requests later.
        """
        if not answer.done():
            answer.set_exception(
                errors.TimedOutError("the server did not respond before the timeout")
            )
            self._silent = True
            self.retire()

    async def _run(self, channel: Any) -> None:
        try:
            opening = channel.stream_stream(
                PATH, pb.TunnelRequest.SerializeToString, pb.TunnelResponse.FromString
            )
            stream = opening(timeout=TAKES_S + 2 * limits.DEADLINE_MAX_MS / 1000)
        except grpc.aio.UsageError:  # The channel has been closed in the meantime.
            return
        timer = asyncio.get_running_loop().call_later(TAKES_S, self.retire)
        writing = asyncio.create_task(self._write(stream))
        why = "the stream ended"
        try:
            async for response in stream:
                self._take(response)
        except grpc.aio.AioRpcError as error:
            why = error.details() or error.code().name
        finally:
            for each in (timer, writing, stream):
                each.cancel()
            # Whatever the status of the stream is, the server may have executed its calls.
            self._end(LostError, f"the tunnel was interrupted: {why}")

    async def _write(self, stream: Any) -> None:
        with suppress(grpc.aio.AioRpcError, grpc.aio.BaseError, asyncio.InvalidStateError):
            while unsent := await self._unsent.get():
                asked, end_s = unsent
                if asked.call_id in self._answers:
                    asked.timeout_ms = max(1, math.ceil((end_s - time.monotonic()) * 1000))
                    await stream.write(asked)
            await stream.done_writing()
        self.retire()  # The reader reports the cause of a failed write.

    def _take(self, response: pb.TunnelResponse) -> None:
        outcome, answer = response.WhichOneof("outcome"), self._answers.get(response.call_id)
        if outcome == "opened":
            self._opened = True
        elif outcome == "closed":
            self._end(errors.ShuttingDownError, "the server is shutting down")
        elif answer is not None and not answer.done():
            if outcome == "response":
                answer.set_result(response.response)
            elif outcome == "error":
                answer.set_exception(errors.from_status(response.error))

    def _end(self, kind: type[errors.MailraftError], why: str) -> None:
        self.retire()
        for answer in self._answers.values():
            if not answer.done():
                answer.set_exception(kind(why))
