"""The gRPC interceptor that authenticates, authorizes, rate-limits and measures every call.

The interceptor reads requests itself as bytes, by registering every method with gRPC as
client-streaming. A forbidden call therefore costs the server little: nothing is parsed for a role
that may not call the method or for a request above the size limit, and a caller cannot hold a call
open by sending very slowly.

An API error from a handler becomes the status of the call. Any other exception is a bug: the caller
receives an incident ID, and the log receives the traceback.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from mailraft.v1 import batch_pb2, delivery_pb2
from mailraft.wire import errors, limits, tracing
from mailraft.wire.credentials import MESSAGE_ROOM_BYTES
from mailraft.wire.server import access, tunnel
from mailraft.wire.server.access import Decision, Principal, Role
from mailraft.wire.server.accounts import narrowed
from mailraft.wire.server.callers import Admission, Callers, Open, Share
from mailraft.wire.server.incoming import Incoming, drain, received, unparsed
from mailraft.wire.server.observed import ServedCall, begin, code_of, level_of, to_error

if TYPE_CHECKING:
    _Interceptor = grpc.aio.ServerInterceptor[Any, Any]
else:
    _Interceptor = grpc.aio.ServerInterceptor

_API = "/mailraft.v1."
_REQUEST_MAX_BYTES = limits.RPC_MAX_BYTES + MESSAGE_ROOM_BYTES
# These exceptions end a call that was aborted or that the caller cancelled.
_EXPECTED = (grpc.aio.BaseError, asyncio.CancelledError, GeneratorExit)

Handler = Any  # This is grpc.RpcMethodHandler, which is generic only in its type stubs.
Watcher = Callable[[ServedCall], None]
Restored = Callable[[Any], Any]


class Interceptor(_Interceptor):
    """Admits the calls that the access table, the certificate's accounts and the rate limits allow.

    `record` receives the entries for the audit log. The `on_call_end` observers receive every call
    when it ends, including rejected calls, and the `on_stream_start` observers receive each stream
    when it starts. These callbacks must be fast and must not raise. If `admission` is None, the
    server has no overall concurrency limit.
    """

    def __init__(
        self,
        record: Callable[[Decision], None],
        callers: Callers,
        ended: Sequence[Watcher] = (),
        stream_began: Sequence[Watcher] = (),
        *,
        admission: Admission | None = None,
    ) -> None:
        super().__init__()
        self.record, self.callers, self.admission = record, callers, admission
        self._ended, self._stream_began = tuple(ended), tuple(stream_began)
        self._made: dict[str, _Method] = {}  # The key is the gRPC path.

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        path = handler_call_details.method
        made = self._made.get(path)
        if made is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return None  # The server has no such method.
            made = self._made[path] = _Method(self, path, handler)
        return made.handler

    async def carry(self, call: tunnel.Carried, handler: Handler) -> bytes:
        """Serve one call from a tunnel like any other call, and return its serialized response."""
        made = self._made.get(call.method)
        if made is None:
            made = self._made[call.method] = _Method(self, call.method, handler)
        response: bytes = handler.response_serializer(await made.handler.stream_unary(None, call))
        return response

    def begin(self, call: ServedCall) -> None:
        """Make an admitted call the current call, and notify the observers if it is a stream."""
        begin(call)
        if call.streaming:
            for watcher in self._stream_began:
                watcher(call)

    def end(self, call: ServedCall) -> None:
        """Notify the observers that a call has ended or was rejected."""
        for watcher in self._ended:
            watcher(call)


class _Method:
    """Wraps the handler of one gRPC method, with the per-method decisions computed once."""

    def __init__(self, server: Interceptor, path: str, handler: Handler) -> None:
        self._server, self._path = server, path
        self._name = path.removeprefix(_API).removeprefix("/")
        self._serve = (
            handler.unary_unary
            or handler.unary_stream
            or handler.stream_unary
            or handler.stream_stream
        )
        self._deserialize = handler.request_deserializer
        self._many_requests = handler.request_streaming
        self._streaming = handler.request_streaming or handler.response_streaming
        self._uploads = handler.request_streaming and not handler.response_streaming
        self._operates = access.TABLE.get(path) == access.OPERATE
        # Admission control does not apply to calls between nodes, health checks and reflection.
        self._admission = server.admission if path.startswith(_API) else None
        make = (
            grpc.stream_stream_rpc_method_handler
            if handler.response_streaming
            else grpc.stream_unary_rpc_method_handler
        )
        generates = inspect.isasyncgenfunction(self._serve)
        self.handler: Handler = make(
            self._responses if generates else self._response, None, handler.response_serializer
        )

    async def _response(self, _: object, context: Any) -> Any:
        opened, request, restored = await self._admitted(context)
        try:
            if request is None and restored is not None:
                return restored(None)
            call, began_s = self._begun(request), time.monotonic()
            try:
                with tracing.served(self._name, context):
                    call.trace_id = tracing.trace_id()
                    response = await self._serve(request, context)
            except _EXPECTED as error:
                call.code = code_of(error, context)
                raise
            except Exception as error:  # noqa: BLE001 - gRPC would log the exception's text
                await self._failed(call, error, context)
            finally:
                call.took_s = time.monotonic() - began_s
                self._server.end(call)
            return response if restored is None else restored(response)
        finally:
            opened.close()

    async def _responses(self, _: object, context: Any) -> AsyncIterator[Any]:
        opened, request, _restored = await self._admitted(context)
        try:
            call, began_s = self._begun(request), time.monotonic()
            try:
                async for response in self._serve(request, context):
                    yield response
            except _EXPECTED as error:
                call.code = code_of(error, context)
                raise
            except Exception as error:  # noqa: BLE001 - gRPC would log the exception's text
                await self._failed(call, error, context)
            finally:
                call.took_s = time.monotonic() - began_s
                self._server.end(call)
        finally:
            opened.close()

    def _begun(self, request: Any) -> ServedCall:
        if self._streaming:
            call = ServedCall(self._name, streaming=True)
        else:
            call = ServedCall(self._name, request, level_of(request))
        self._server.begin(call)
        return call

    async def _failed(self, call: ServedCall, error: Exception, context: Any) -> NoReturn:
        failed = to_error(error, self._name)
        call.code = failed.code.name
        await errors.abort(context, failed)

    async def _admitted(self, context: Any) -> tuple[Open, Any, Restored | None]:
        """Authorize and admit a call and read its request, or abort the call if it is rejected.

        Returns the accounting object to close when the call ends, the request, and an optional
        function that adds the errors for denied items to the response.
        """
        caller, opened, raw, request = None, None, b"", None
        callers = self._server.callers
        try:
            caller = shown = access.authenticated(context)
            if shown is not None:
                caller = access.admitted(self._path, shown, context.invocation_metadata() or ())
            access.call_for(caller)
            if self._operates:
                self._server.record(Decision(self._path, caller, context.peer()))
            share = callers.share(shown)
            # gRPC's own size limit is set for nodes, which send each other larger messages.
            of_node = shown is not None and shown.role is Role.NODE
            bytes_max = None if of_node else _REQUEST_MAX_BYTES
            opened = callers.open(share, self._admission, streaming=self._streaming)
            if self._many_requests:
                return opened, self._requests(context, share, bytes_max), None
            carried = isinstance(context, tunnel.Carried)
            raw = context.request if carried else await received(context, share, bytes_max)
            callers.take(share, "bytes", len(raw))
            opened.hold(len(raw))
            request = self._parsed(raw)
            audited = access.authorize_request(self._path, caller, request)
            _take_parts(callers, share, request)
            restored = None
            if caller is not None and caller.accounts.limited and request is not raw:
                request, restored = self._narrowed(request, caller, context)
                audited = access.authorize_request(self._path, caller, request)
            for path in audited:
                self._server.record(Decision(path, caller, context.peer()))
        except errors.MailraftError as error:
            raw, request = b"", None  # The exception that abort raises keeps this frame alive.
            self._server.end(ServedCall(self._name, code=error.code.name))
            if isinstance(error, errors.PermissionDeniedError | errors.UnauthenticatedError):
                refused = Decision(self._path, caller, context.peer(), error.message)
                self._server.record(refused)
            if opened is None:
                await drain(unparsed(context))
            else:
                opened.close()
            await errors.abort(context, error)
        except BaseException:
            if opened is not None:
                opened.close()
            raise
        return opened, request, restored

    def _requests(self, context: Any, share: Share | None, bytes_max: int | None) -> Any:
        """Create the request iterator that is passed to the handler of a client-streaming
        method.
        """
        callers = self._server.callers
        if self._path == tunnel.PATH:  # The bytes of a tunnel are charged separately for each call.
            calls = Incoming(self._parsed, context, callers, None, bytes_max)
            return tunnel.Admitted(calls, self._server.carry)
        requests = Incoming(self._parsed, context, callers, share, bytes_max)
        requests.is_upload = self._uploads
        return requests

    def _parsed(self, raw: bytes) -> Any:
        """Parse a request, or raise BadFieldError.

        A handler without a parser receives the bytes.
        """
        if self._deserialize is None:
            return raw
        try:
            return self._deserialize(raw)
        except (DecodeError, ValueError):
            raise errors.BadFieldError(f"cannot parse the request for {self._path}") from None

    def _narrowed(self, request: Any, caller: Principal, context: Any) -> tuple[Any, Restored]:
        asked = narrowed(self._path, request, caller.accounts)
        if asked.refused:
            why = f"denied {asked.refused} items for accounts that the certificate does not allow"
            self._server.record(Decision(self._path, caller, context.peer(), why))
        return asked.request, asked.restored


def _take_parts(callers: Callers, share: Share | None, request: Any) -> None:
    """Charge each recipient or batch item to the caller's rate limits. Raise RateLimitedError."""
    if share is None:
        return
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        recipients = sum(len(each.recipients) for each in request.deliveries)
        callers.take(share, "recipients", recipients)
    elif isinstance(request, batch_pb2.ExecuteRequest):
        callers.take(share, "calls", max(0, len(request.items) - 1))
