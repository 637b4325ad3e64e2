"""The server side of TunnelService, which multiplexes unary calls over one stream.

Each call is passed to the interceptor with its own context, so it follows the same path as a
separate call. This module makes no decisions about authorization, limits or metrics.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, NamedTuple, NoReturn

import grpc
from google.rpc import status_pb2

from mailraft.v1 import tunnel_pb2 as pb
from mailraft.wire import errors, limits, tracing
from mailraft.wire.server.incoming import RequestStream

SERVICE = pb.DESCRIPTOR.services_by_name["TunnelService"].full_name
PATH = f"/{SERVICE}/Tunnel"
# A tunnel is closed if its client reads no response for this long.
SLOW_READER_TIMEOUT_S = 30.0

# Like gRPC's own timeout, this status has no reason, because the API's reason DEADLINE_EXCEEDED
# would promise that nothing was changed.
_DEADLINE_STATUS = status_pb2.Status(
    code=grpc.StatusCode.DEADLINE_EXCEEDED.value[0], message="the deadline expired"
)

Metadata = Sequence[tuple[str, Any]]


class TunneledCall:
    """The context of one unary call that is multiplexed over a tunnel stream.

    This class implements the needed parts of grpc.aio.ServicerContext.
    """

    def __init__(self, tunnel_request: pb.TunnelRequest, tunnel: TunnelSession) -> None:
        self.method, self.request = tunnel_request.method, tunnel_request.request
        self.status: status_pb2.Status | None = None  # This is set when the call is aborted.
        self._tunnel, self._traceparent = tunnel, tunnel_request.traceparent
        self._deadline_s = (
            time.monotonic() + (tunnel_request.timeout_ms or limits.DEADLINE_DEFAULT_MS) / 1000
        )

    def auth_context(self) -> Any:
        return self._tunnel.auth_properties

    def peer(self) -> str:
        return self._tunnel.peer

    def invocation_metadata(self) -> Metadata:
        if not self._traceparent:
            return self._tunnel.metadata
        return ((tracing.TRACEPARENT_KEY, self._traceparent), *self._tunnel.metadata)

    def time_remaining(self) -> float:
        return max(0.0, self._deadline_s - time.monotonic())

    def code(self) -> int:
        return 0 if self.status is None else int(self.status.code)

    async def read(self) -> None:
        """Return None for the end of the stream, because a tunneled call has only one request."""

    async def abort(self, _code: grpc.StatusCode, _message: str, trailers: Metadata) -> NoReturn:
        """Store the status from the trailers that errors.abort passes, and end the call."""
        self.status = status_pb2.Status.FromString(dict(trailers)[errors.STATUS_DETAILS_KEY])
        raise grpc.aio.AbortError


class AdmittedTunnel(NamedTuple):
    """An accepted stream of multiplexed calls, and the interceptor's function that serves each."""

    requests: RequestStream
    serve_tunneled: Callable[[TunneledCall, Any], Awaitable[bytes]]


def create_handler(
    services: Sequence[grpc.GenericRpcHandler[Any, Any]], stopping: asyncio.Event
) -> grpc.GenericRpcHandler[Any, Any]:
    """Create the gRPC handler of TunnelService for the unary methods of the given services.

    A tunnel is a long-lived stream that multiplexes unary calls. All tunnels end when `stopping` is
    set.
    """
    unary: dict[str, Any] = {}  # The key is the gRPC path.

    async def find(call: Any) -> Any:
        for each in services if call.method.startswith("/mailraft.v1.") else ():
            method_handler = each.service(call)
            if method_handler is not None and method_handler.unary_unary is not None:
                return unary.setdefault(call.method, method_handler)
        reason = "a tunnel carries only unary methods of mailraft.v1"
        return await errors.abort(call, errors.UnimplementedError(reason))

    async def run(admitted: object, context: Any) -> None:
        if not isinstance(admitted, AdmittedTunnel):  # Clients then fall back to direct calls.
            await errors.abort(
                context, errors.UnimplementedError("this server does not support tunnels")
            )

        async def serve(call: TunneledCall) -> bytes:
            return await admitted.serve_tunneled(call, unary.get(call.method) or await find(call))

        await TunnelSession(context, serve, stopping).run(admitted.requests)

    method_handler = grpc.stream_stream_rpc_method_handler(
        run, pb.TunnelRequest.FromString, pb.TunnelResponse.SerializeToString
    )
    return grpc.method_handlers_generic_handler(SERVICE, {"Tunnel": method_handler})


class TunnelSession:
    """The server side of a tunnel, a long-lived gRPC stream that multiplexes unary calls.

    `serve` returns the serialized response to a call, or aborts the call.
    """

    def __init__(
        self,
        context: Any,
        serve: Callable[[TunneledCall], Awaitable[bytes]],
        stopping: asyncio.Event,
    ) -> None:
        self.auth_properties = context.auth_context()
        self.peer: str = context.peer()
        self.metadata: Metadata = tuple(context.invocation_metadata() or ())
        self._context, self._serve, self._stopping = context, serve, stopping
        self._calls: set[asyncio.Task[None]] = set()
        self._call_slots = asyncio.Semaphore(limits.TUNNEL_CALLS_MAX)
        self._write_lock = asyncio.Lock()
        self._failure: asyncio.Future[BaseException] = asyncio.Future()

    async def run(self, requests: RequestStream) -> None:
        """Serve calls until the client half-closes or the server stops, then finish the open
        calls.
        """
        self._spawn(self._write(pb.TunnelResponse(opened=True)))
        reading = asyncio.create_task(self._read(requests))
        stop = asyncio.create_task(self._stopping.wait())
        try:
            await self._wait_for_first(reading, stop)
            while self._calls:
                await self._wait_for_first(*self._calls)
            reading.cancel()
            await self._wait_for_first(self._spawn(self._write(pb.TunnelResponse(closed=True))))
        except grpc.aio.BaseError:
            return  # The client has disconnected.
        finally:
            for task in (reading, stop, *self._calls):
                task.cancel()

    async def _wait_for_first(self, *tasks: asyncio.Future[Any]) -> None:
        await asyncio.wait((*tasks, self._failure), return_when=asyncio.FIRST_COMPLETED)
        if self._failure.done():
            raise self._failure.result()

    def _fail(self, error: BaseException) -> None:
        if not self._failure.done():
            self._failure.set_result(error)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._calls.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Fail the whole stream if the task of one of its multiplexed calls failed.

        The stream must not end with a regular `closed` message while a response is missing.
        """
        self._calls.discard(task)
        if task.cancelled():
            self._fail(errors.UnavailableError("a call in the tunnel was cancelled"))
        elif error := task.exception():
            self._fail(error)

    async def _read(self, requests: RequestStream) -> None:
        try:
            await self._call_slots.acquire()
            async for tunnel_request in requests:
                self._spawn(
                    self._respond(tunnel_request.call_id, TunneledCall(tunnel_request, self))
                )
                await self._call_slots.acquire()
        except Exception as error:  # noqa: BLE001 - `run` raises it
            self._fail(error)

    async def _respond(self, call_id: int, call: TunneledCall) -> None:
        response = await self._execute(call)
        response.call_id = call_id
        await self._write(response)
        self._call_slots.release()

    async def _execute(self, call: TunneledCall) -> pb.TunnelResponse:
        if self._stopping.is_set():
            return pb.TunnelResponse(error=errors.ShuttingDownError().to_status())
        try:
            async with asyncio.timeout(call.time_remaining()):
                return pb.TunnelResponse(response=await self._serve(call))
        except grpc.aio.AbortError:
            return pb.TunnelResponse(error=call.status)
        except TimeoutError:
            return pb.TunnelResponse(error=_DEADLINE_STATUS)

    async def _write(self, response: pb.TunnelResponse) -> None:
        async with self._write_lock:
            timer = asyncio.get_running_loop().call_later(
                SLOW_READER_TIMEOUT_S, self._on_write_timeout
            )
            try:
                await self._context.write(response)
            finally:
                timer.cancel()

    def _on_write_timeout(self) -> None:
        reason = f"Tunnel: the client read no response for {SLOW_READER_TIMEOUT_S:.0f} s"
        self._fail(errors.OverloadedError(reason))
