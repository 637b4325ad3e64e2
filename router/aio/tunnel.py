"""A tunnel to a server: unary calls as messages of one open stream (TunnelService).

It is a short cut and no more. Until the server has said that it is open, and once it has ended,
calls go by themselves; so nothing is sent twice for a server that has no tunnels.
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

# It takes calls for so long. So an idle client holds no stream, and none outlasts the grace of an
# old connection or of old certificates.
TAKES_S = 30.0
# A larger request gains little, and would hold up those behind it.
REQUEST_MAX_BYTES = 256 * 1024
# After one that was open has ended early, the next is opened no sooner.
REST_S = 1.0

# A client that makes fewer calls is done before a tunnel pays.
AFTER_CALLS = 8
# Of one process. Its clients share their connections, whose streams are limited: calls need room.
TUNNELS_MAX = 256

_running: WeakSet[asyncio.Task[None]] = WeakSet()
_Answer = asyncio.Future[bytes]


class Tunnel:
    """One stream. It opens by itself. next_s: from when another may take its place."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.next_s = time.monotonic() + TAKES_S
        self._opened = self._retired = self._silent = False
        self._call_id = 0
        self._answers: dict[int, _Answer] = {}
        # With the deadline of each; None: no more follow.
        self._unsent: asyncio.Queue[tuple[pb.TunnelRequest, float] | None] = asyncio.Queue()
        self.task = asyncio.create_task(self._run(channel))
        _running.add(self.task)
        self.task.add_done_callback(_running.discard)

    @staticmethod
    def pays(calls: int) -> bool:
        """Whether to open one to a server that has answered so many calls."""
        return calls >= AFTER_CALLS and len(_running) < TUNNELS_MAX

    def takes(self, size_bytes: int) -> bool:
        """Whether a call may go through it now."""
        room = max(len(self._answers), self._unsent.qsize()) < limits.TUNNEL_CALLS_MAX
        return room and self._opened and not self._retired and size_bytes <= REQUEST_MAX_BYTES

    async def call(self, path: str, request: bytes, timeout_s: float, traceparent: str) -> bytes:
        """The response. Raises what errors.from_rpc_error makes of a call that went by itself."""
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
        """It takes no more calls, and ends when those that it has are answered."""
        if not self._retired:
            self._retired = True
            self._unsent.put_nowait(None)
            if self._opened:
                self.next_s = min(self.next_s, time.monotonic() + REST_S)

    def _late(self, answer: _Answer) -> None:
        """A server answers before a deadline. This one may stand still: when nobody waits any more
        the stream is cancelled, so that it does not do later what was given up.
        """
        if not answer.done():
            answer.set_exception(errors.TimedOutError("no answer in time"))
            self._silent = True
            self.retire()

    async def _run(self, channel: Any) -> None:
        try:
            opening = channel.stream_stream(
                PATH, pb.TunnelRequest.SerializeToString, pb.TunnelResponse.FromString
            )
            stream = opening(timeout=TAKES_S + 2 * limits.DEADLINE_MAX_MS / 1000)
        except grpc.aio.UsageError:  # the channel was closed meanwhile
            return
        timer = asyncio.get_running_loop().call_later(TAKES_S, self.retire)
        writing = asyncio.create_task(self._write(stream))
        why = "it was ended"
        try:
            async for response in stream:
                self._take(response)
        except grpc.aio.AioRpcError as error:
            why = error.details() or error.code().name
        finally:
            for each in (timer, writing, stream):
                each.cancel()
            # Whatever the stream's own status says, its calls may have been done.
            self._end(LostError, f"the tunnel broke: {why}")

    async def _write(self, stream: Any) -> None:
        with suppress(grpc.aio.AioRpcError, grpc.aio.BaseError, asyncio.InvalidStateError):
            while unsent := await self._unsent.get():
                asked, end_s = unsent
                if asked.call_id in self._answers:
                    asked.timeout_ms = max(1, math.ceil((end_s - time.monotonic()) * 1000))
                    await stream.write(asked)
            await stream.done_writing()
        self.retire()  # why a write failed is for the reader to say

    def _take(self, response: pb.TunnelResponse) -> None:
        outcome, answer = response.WhichOneof("outcome"), self._answers.get(response.call_id)
        if outcome == "opened":
            self._opened = True
        elif outcome == "closed":
            self._end(errors.ShuttingDownError, "the server stops")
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
