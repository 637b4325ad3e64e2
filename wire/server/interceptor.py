"""The interceptor of every port: who calls, what they may, how much; and what became of the call.

It receives requests itself, as bytes (to gRPC each call is a stream of messages), so that what a
caller may not do costs it more than us: nothing is parsed for a role that may not call, or beyond
what it may send, and no caller can hold a call open by sending a byte a minute.

Errors of handlers become the status of the call. Any other exception is a bug: its caller gets the
number of the incident, the log its place.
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
# How a call ends that was refused, or whose caller went away.
_EXPECTED = (grpc.aio.BaseError, asyncio.CancelledError, GeneratorExit)

Handler = Any  # grpc.RpcMethodHandler, generic only in its stubs
Watcher = Callable[[ServedCall], None]
Restored = Callable[[Any], Any]


class Interceptor(_Interceptor):
    """Lets through what the table of roles, the accounts of the certificate and the limits of its
    caller and of the server allow.

    record: gets what the audit log holds. ended: get every call at its end,
    refused ones too; stream_began: get streams also when they begin. All are quick and do not
    raise. admission: None: without a bound.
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
        self._made: dict[str, _Method] = {}  # by path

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
                return None  # nothing is served by this name
            made = self._made[path] = _Method(self, path, handler)
        return made.handler

    async def carry(self, call: tunnel.Carried, handler: Handler) -> bytes:
        """The serialized response to a call in a tunnel. Aborts it as any other."""
        made = self._made.get(call.method)
        if made is None:
            made = self._made[call.method] = _Method(self, call.method, handler)
        response: bytes = handler.response_serializer(await made.handler.stream_unary(None, call))
        return response

    def begin(self, call: ServedCall) -> None:
        """A call that may go on."""
        begin(call)
        if call.streaming:
            for watcher in self._stream_began:
                watcher(call)

    def end(self, call: ServedCall) -> None:
        """A call is over, or was refused."""
        for watcher in self._ended:
            watcher(call)


class _Method:
    """One method as it is served: what its calls have in common is looked up once."""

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
        # Calls between nodes, health and reflection are always admitted.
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
            except Exception as error:  # noqa: BLE001 - nothing may escape: gRPC would log its text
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
            except Exception as error:  # noqa: BLE001 - as above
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
        """What is to be closed at the end of a call, its request, and what completes the response
        to a caller who may have only parts of it. Aborts a call that may not go on.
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
            # gRPC's own limit is that of nodes, which send each other more.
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
            raw, request = b"", None  # the exception of abort holds this frame for a while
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
        """What the handler of a stream of requests gets."""
        callers = self._server.callers
        if self._path == tunnel.PATH:  # its bytes are taken from the share call by call
            calls = Incoming(self._parsed, context, callers, None, bytes_max)
            return tunnel.Admitted(calls, self._server.carry)
        requests = Incoming(self._parsed, context, callers, share, bytes_max)
        requests.is_upload = self._uploads
        return requests

    def _parsed(self, raw: bytes) -> Any:
        """Raises BadFieldError. A handler that parses nothing (it refuses) gets the bytes."""
        if self._deserialize is None:
            return raw
        try:
            return self._deserialize(raw)
        except (DecodeError, ValueError):
            raise errors.BadFieldError(f"not a request of {self._path}") from None

    def _narrowed(self, request: Any, caller: Principal, context: Any) -> tuple[Any, Restored]:
        asked = narrowed(self._path, request, caller.accounts)
        if asked.refused:
            why = f"{asked.refused} parts are about accounts that the certificate is not for"
            self._server.record(Decision(self._path, caller, context.peer(), why))
        return asked.request, asked.restored


def _take_parts(callers: Callers, share: Share | None, request: Any) -> None:
    """Raises RateLimitedError. A call that carries many counts as many."""
    if share is None:
        return
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        recipients = sum(len(each.recipients) for each in request.deliveries)
        callers.take(share, "recipients", recipients)
    elif isinstance(request, batch_pb2.ExecuteRequest):
        callers.take(share, "calls", max(0, len(request.items) - 1))
