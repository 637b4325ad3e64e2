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
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

import grpc
from google.protobuf.message import DecodeError

from mailraft.v1 import admin_pb2, batch_pb2, delivery_pb2, rights_pb2
from mailraft.wire import callees, errors, relay, tracing
from mailraft.wire.server import access, call_origin, tunnel
from mailraft.wire.server.access import AuditEntry, Principal, Role
from mailraft.wire.server.account_scope import filter_request
from mailraft.wire.server.admission import Admission, MethodAdmission, RefusalStatus
from mailraft.wire.server.call_stats import (
    ServedCall,
    get_level_label,
    get_status_name,
    set_current_call,
    to_error,
)
from mailraft.wire.server.incoming import (
    REQUEST_MAX_BYTES,
    RequestStream,
    drain,
    read_raw_requests,
)
from mailraft.wire.server.rate_limits import (
    AdmissionControl,
    CallerLimiter,
    CallerUsage,
    OpenCall,
)
from mailraft.wire.server.revocation import CertificateId, RevocationGuard, RevocationList

if TYPE_CHECKING:
    _Interceptor = grpc.aio.ServerInterceptor[Any, Any]
else:
    _Interceptor = grpc.aio.ServerInterceptor

_API = "/mailraft.v1."
# These exceptions end a call that was aborted or that the caller cancelled.
_CALL_ENDED = (grpc.aio.BaseError, asyncio.CancelledError, GeneratorExit)
# A call that fails with one of these codes may have taken effect.
_UNCERTAIN_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.INTERNAL,
)
_REVOCATION_REQUESTS = (admin_pb2.RevokeCertificatesRequest, admin_pb2.UnrevokeCertificatesRequest)
# The audit log has the changes that these requests ask for, so it must also have their rejection.
_DETAILED_REQUESTS = (rights_pb2.SetRightsRequest, *_REVOCATION_REQUESTS)

Handler = Any  # This is grpc.RpcMethodHandler, which is generic only in its type stubs.
CallObserver = Callable[[ServedCall], None]
MergeDenials = Callable[[Any], Any]


class Interceptor(_Interceptor):
    """Admits the calls that the access table, the certificate's limits and the rate limits allow.

    `record` receives the entries for the audit log. The `on_call_end` observers receive every call
    when it ends, including rejected calls, and the `on_stream_start` observers receive each stream
    when it starts. These callbacks must be fast and must not raise. If `admission` is None, the
    server has no overall limit and no queue. The calls of the certificates in `revoked` are
    refused, and their streams are ended. `is_callee` returns whether the callee that a call names
    is this server (mailraft.wire.callees).
    """

    def __init__(
        self,
        record: Callable[[AuditEntry], None],
        callers: CallerLimiter,
        on_call_end: Sequence[CallObserver] = (),
        on_stream_start: Sequence[CallObserver] = (),
        *,
        admission: AdmissionControl | None = None,
        revoked: RevocationList | None = None,
        is_callee: Callable[[str], bool] = lambda _: True,
    ) -> None:
        super().__init__()
        self._is_callee = is_callee
        self.revoked = revoked or RevocationList()
        self.record = record
        self.callers = callers
        self.admission = Admission(callers, admission)
        self._on_call_end, self._on_stream_start = tuple(on_call_end), tuple(on_stream_start)
        self.is_refusing_early = False  # The server calls `refuse_unread` for each call.
        self._methods: dict[str, _InterceptedMethod] = {}  # The key is the gRPC path.
        # These are kept apart because a node has other handlers for them, which never forward.
        self._tunneled: dict[str, _InterceptedMethod] = {}

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        callee = callees.find_callee(handler_call_details.invocation_metadata)
        if callee and not self._is_callee(callee):
            return grpc.stream_unary_rpc_method_handler(_refuse_misdirected_call)
        path = handler_call_details.method
        method = self._methods.get(path)
        if method is None:
            handler = await continuation(handler_call_details)
            if handler is None:
                return None  # The server has no such method.
            # A relayed call has the access rules and the audit entry of the method itself.
            method = _InterceptedMethod(self, relay.remove_prefix(path), handler)
            self._methods[path] = method
        return method.handler

    def refuse_unread(self, path: str, context: Any) -> RefusalStatus | None:
        """Return the status with which a server must refuse a call that has just arrived, if any.

        A server need not call this method, but it then spends more time on each refusal.
        """
        method = self._methods.get(path)
        return None if method is None else method.refuse_unread(context)

    async def serve_tunneled(self, call: tunnel.TunneledCall, handler: Handler) -> bytes:
        """Serve one tunneled call like any other call, and return its serialized response.

        A tunnel is a long-lived stream that multiplexes unary calls.
        """
        method = self._tunneled.get(call.method)
        if method is None:
            method = self._tunneled[call.method] = _InterceptedMethod(self, call.method, handler)
        response: bytes = handler.response_serializer(await method.handler.stream_unary(None, call))
        return response

    def begin(self, call: ServedCall) -> None:
        """Make an admitted call the current call, and notify the observers if it is a stream."""
        set_current_call(call)
        if call.streaming:
            for observer in self._on_stream_start:
                observer(call)

    def end(self, call: ServedCall) -> None:
        """Notify the observers that a call has ended or was rejected."""
        for observer in self._on_call_end:
            observer(call)


class _InterceptedMethod:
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
        self._client_streaming = handler.request_streaming
        self._streaming = handler.request_streaming or handler.response_streaming
        self._is_upload = handler.request_streaming and not handler.response_streaming
        self._admission = MethodAdmission(server.admission, path, streaming=self._streaming)
        self._operator_only = access.TABLE.get(path) == access.OPERATOR_ONLY
        make = (
            grpc.stream_stream_rpc_method_handler
            if handler.response_streaming
            else grpc.stream_unary_rpc_method_handler
        )
        is_generator = inspect.isasyncgenfunction(self._serve)
        self.handler: Handler = make(
            self._serve_response_stream if is_generator else self._serve_single_response,
            None,
            handler.response_serializer,
        )

    def refuse_unread(self, context: Any) -> RefusalStatus | None:
        status = self._admission.refuse_unread(context)
        if status is not None:
            self._server.end(ServedCall(self._name, code=status.code.name))
        return status

    async def _serve_single_response(self, _: object, context: Any) -> Any:
        if not self._server.is_refusing_early and (status := self.refuse_unread(context)):
            await context.abort(*status)
        open_call, request, merge_denials = await self._admit(context)
        try:
            if request is None and merge_denials is not None:
                return merge_denials(None)
            call = self._start_call(request)
            call.request_bytes = open_call.request_bytes
            seat = open_call.seat
            started_s = time.monotonic() if seat is None else seat.arrival_s
            if seat is not None and seat.granted is not None:
                call.record_wait("admission", time.monotonic() - started_s)
            try:
                with tracing.server_span(self._name, context):
                    call.trace_id = tracing.trace_id()
                    if self._streaming:
                        with self._create_guard(context):
                            response = await self._serve(request, context)
                    else:
                        response = await self._serve(request, context)
                open_call.release_seat()
            except _CALL_ENDED as error:
                call.code = get_status_name(error, context)
                raise
            except Exception as error:  # noqa: BLE001 - gRPC would log the exception's text
                await self._fail_call(call, open_call, error, context)
            finally:
                call.duration_s = time.monotonic() - started_s
                self._server.end(call)
                # The exception of an aborted call keeps this frame until a garbage collection.
                request = None
                call.request = None
            return response if merge_denials is None else merge_denials(response)
        finally:
            open_call.close()

    async def _serve_response_stream(self, _: object, context: Any) -> AsyncIterator[Any]:
        open_call, request, _merge_denials = await self._admit(context)
        try:
            call, started_s = self._start_call(request), time.monotonic()
            try:
                guard = self._create_guard(context)
                async with aclosing(self._serve(request, context)) as responses:
                    while True:
                        with guard:
                            response = await anext(responses, None)
                        open_call.release_seat()
                        if response is None:
                            return
                        yield response
                        await self._admission.resume(open_call, request)
            except _CALL_ENDED as error:
                call.code = get_status_name(error, context)
                raise
            except Exception as error:  # noqa: BLE001 - gRPC would log the exception's text
                await self._fail_call(call, open_call, error, context)
            finally:
                call.duration_s = time.monotonic() - started_s
                self._server.end(call)
        finally:
            open_call.close()

    def _create_guard(self, context: Any) -> RevocationGuard:
        """Return the guard that ends a stream when its caller's or its router's certificate is
        revoked.
        """
        presented = _get_certificate(access.authenticate(context))
        caller = _get_certificate(access.get_caller())
        return RevocationGuard(self._server.revoked, presented, caller)

    def _check_not_revoked(self, presented: Principal | None, caller: Principal | None) -> None:
        revoked = self._server.revoked
        if revoked.entries:
            revoked.check(_get_certificate(presented), _get_certificate(caller))

    def _start_call(self, request: Any) -> ServedCall:
        if self._streaming:
            call = ServedCall(self._name, streaming=True)
        else:
            call = ServedCall(self._name, request, get_level_label(request))
        self._server.begin(call)
        return call

    async def _fail_call(
        self, call: ServedCall, open_call: OpenCall, error: Exception, context: Any
    ) -> NoReturn:
        api_error = to_error(error, self._name)
        if api_error.received is not None:
            api_error = access.to_forwarding_error(api_error)
        elif isinstance(api_error, errors.OverloadedError):
            self._server.admission.queue.record_refusal(open_call.caller, open_call.account)
        call.code = api_error.code.name
        # The change was recorded when it was admitted, which was before the rights were checked.
        is_final = not api_error.retryable and api_error.code not in _UNCERTAIN_CODES
        caller = access.get_caller()
        is_rejected = is_final and isinstance(call.request, _DETAILED_REQUESTS)
        if caller and (is_rejected or isinstance(api_error, errors.CertificateRevokedError)):
            self._record(call.request, caller, context, api_error.message)
        await errors.abort(context, api_error)

    async def _admit(self, context: Any) -> tuple[OpenCall, Any, MergeDenials | None]:
        """Authorize and admit a call and read its request, or abort the call if it is rejected.

        Returns the accounting object to close when the call ends, the request, and an optional
        function that adds the errors for denied items to the response.
        """
        caller, open_call, raw, request = None, None, b"", None
        callers = self._server.callers
        try:
            caller = presented = access.authenticate(context)
            if presented is not None:
                caller = access.authorize_method(
                    self._path, presented, context.invocation_metadata() or ()
                )
            self._check_not_revoked(presented, caller)
            access.set_caller(caller)
            call_origin.set_connection(presented, context.peer)
            # Nodes send each other larger messages, to which only gRPC's own limit applies.
            from_node = presented is not None and presented.role is Role.NODE
            bytes_max = None if from_node else REQUEST_MAX_BYTES
            open_call = self._admission.open(presented, caller, context)
            usage = open_call.usage
            if self._client_streaming:
                await self._start_stream(context, open_call)
                if self._operator_only:
                    self._record(None, caller, context)
                return (
                    open_call,
                    self._open_request_stream(context, open_call, usage, bytes_max),
                    None,
                )
            raw = await self._receive(context, open_call, bytes_max)
            # A caller can delay its request until after the revocation.
            self._check_not_revoked(presented, caller)
            open_call.request_bytes = len(raw)
            callers.take(usage, "bytes", len(raw))
            request = self._parse(raw)
            if self._operator_only:
                self._record(request, caller, context)
            audited = access.authorize_request(self._path, caller, request)
            _charge_items(callers, usage, request)
            merge_denials = None
            if caller is not None and caller.is_limited and request is not raw:
                request, merge_denials = self._filter_request(request, caller, context)
                audited = access.authorize_request(self._path, caller, request)
            raw = b""  # A call that waits must not hold its request twice.
            await self._admission.start(open_call, request, context)
            self._check_not_revoked(presented, caller)
            for each in audited:
                self._server.record(_make_entry(each, caller, context, "", request))
        except errors.MailraftError as error:
            self._server.end(ServedCall(self._name, code=error.code.name))
            if isinstance(error, errors.PermissionDeniedError | errors.UnauthenticatedError):
                self._record(request, caller, context, error.message)
            raw, request = b"", None  # The exception that abort raises keeps this frame alive.
            if open_call is None:
                await self._discard_requests(context)
            else:
                open_call.close()
            await errors.abort(context, error)
        except BaseException:
            if open_call is not None:
                open_call.close()
            raise
        return open_call, request, merge_denials

    async def _discard_requests(self, context: Any) -> None:
        """Drain a rejected call, unless that could read a large message without a reservation."""
        if not self._admission.may_be_large:
            await drain(read_raw_requests(context))

    async def _start_stream(self, context: Any, open_call: OpenCall) -> None:
        """Reserve all memory of a client stream at its start, so that it is not refused halfway."""
        try:
            await self._admission.start(open_call, None, context)
        except errors.OverloadedError:
            open_call.release_seat(succeeded=False)
            await drain(read_raw_requests(context))
            raise
        open_call.release_seat(succeeded=False)

    async def _receive(self, context: Any, open_call: OpenCall, bytes_max: int | None) -> bytes:
        """Read the single serialized request of a call, and count its bytes."""
        if isinstance(context, tunnel.TunneledCall):
            open_call.hold(len(context.request))
            return context.request
        return await self._admission.receive(open_call, context, bytes_max)

    def _record(
        self, request: Any, caller: Principal | None, context: Any, denial_reason: str = ""
    ) -> None:
        """Write an audit entry for each account of a request, which is None if it was not read."""
        accounts = access.list_named_accounts(request)
        if denial_reason:
            # A denied call gets one entry, so that it cannot use up the rate limit for denials.
            forbidden = [each for each in accounts if caller and each not in caller.accounts]
            accounts = (forbidden or accounts)[:1]
        for account in accounts:
            call = access.AuditedCall(self._path, account, access.get_actor(request))
            self._server.record(_make_entry(call, caller, context, denial_reason, request))

    def _open_request_stream(
        self, context: Any, open_call: OpenCall, usage: CallerUsage | None, bytes_max: int | None
    ) -> Any:
        """Create the request iterator that is passed to the handler of a client-streaming
        method.
        """
        callers = self._server.callers
        read = self._admission.bind_stream_read(open_call, context, is_upload=self._is_upload)
        if self._path == tunnel.PATH:  # The bytes of a tunnel are charged separately for each call.
            calls = RequestStream(self._parse, read, callers, None, bytes_max)
            return tunnel.AdmittedTunnel(calls, self._server.serve_tunneled)
        requests = RequestStream(self._parse, read, callers, usage, bytes_max)
        requests.is_upload, requests.open_call = self._is_upload, open_call
        if open_call.needs_seat:
            requests.wait_for_turn = partial(self._admission.resume, open_call)
        return requests

    def _parse(self, raw: bytes) -> Any:
        """Parse a request, or raise BadFieldError.

        A handler without a parser receives the bytes.
        """
        if self._deserialize is None:
            return raw
        try:
            return self._deserialize(raw)
        except DecodeError, ValueError:
            raise errors.BadFieldError(f"cannot parse the request for {self._path}") from None

    def _filter_request(
        self, request: Any, caller: Principal, context: Any
    ) -> tuple[Any, MergeDenials]:
        filtered = filter_request(self._path, request, caller.accounts, caller.permissions)
        if filtered.denied_count:
            reason = f"denied {filtered.denied_count} items that the certificate does not allow"
            self._record(request, caller, context, reason)
        return filtered.request, filtered.merge_denials


async def _refuse_misdirected_call(_: object, context: Any) -> None:
    await drain(read_raw_requests(context))
    message = "another process has taken over the address of the server that was called"
    await context.abort(grpc.StatusCode.UNAVAILABLE, message, callees.REDIAL_TRAILERS)


def _make_entry(
    call: access.AuditedCall, caller: Principal | None, context: Any, reason: str, request: Any
) -> AuditEntry:
    rights_request = request if isinstance(request, rights_pb2.SetRightsRequest) else None
    revocations = request.revocations if isinstance(request, _REVOCATION_REQUESTS) else ()
    return AuditEntry(
        call.method,
        caller,
        context.peer(),
        reason,
        call.account,
        rights_request,
        call.actor,
        revocations,
    )


def _get_certificate(principal: Principal | None) -> CertificateId | None:
    return None if principal is None else principal.certificate


def _charge_items(callers: CallerLimiter, usage: CallerUsage | None, request: Any) -> None:
    """Charge each recipient or batch item to the caller's rate limits. Raise RateLimitedError."""
    if usage is None:
        return
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        recipients = sum(len(each.recipients) for each in request.deliveries)
        callers.take(usage, "recipients", recipients)
    elif isinstance(request, batch_pb2.ExecuteRequest):
        callers.take(usage, "calls", max(0, len(request.items) - 1))
