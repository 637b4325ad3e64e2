"""The one step in which a gRPC server decides whether and when the work of a call may start.

In this order, a call is counted against the limits of its certificate and of the server
(rate_limits.py), read (receiving.py), given a seat (fairness/fair_queue.py), and given memory
(call_memory.py). Its OpenCall holds all of that, and one `close` returns it.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Final, NamedTuple

import grpc

from mailraft.v1 import batch_pb2, blob_pb2, delivery_pb2
from mailraft.v1.options_pb2 import MethodPolicy
from mailraft.wire import errors, limits, metadata, method_policies
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.fairness.fair_queue import FairQueue, Seat, compute_retry_delay_ms
from mailraft.wire.fairness.usage import CONNECTION_SEPARATOR
from mailraft.wire.memory import process_budget
from mailraft.wire.server import access, call_memory, incoming, large_requests, receiving
from mailraft.wire.server.access import Principal, Role
from mailraft.wire.server.call_stats import get_level_label
from mailraft.wire.server.incoming import REQUEST_MAX_BYTES
from mailraft.wire.server.rate_limits import (
    RESERVED_CALLS,
    AdmissionControl,
    CallerLimiter,
    OpenCall,
)

# Callers that have a queue leave this share of the server's calls to the others.
SPARE_CALLS_SHARE: Final = 1 / 8
SHORT_QUEUE_MAX: Final = 4
# A server that is far above its capacity cannot afford to read the calls that it refuses. A read
# takes a few iterations of the event loop, so an overloaded caller reaches this number only if
# those are long. Its further calls are then refused whatever their account is.
UNREAD_MAX: Final = 48
UNREAD_RETRY_S: Final = 0.5
RETRY_STEP_MS: Final = 100
PEERS_MAX: Final = 4_096

_API: Final = "/mailraft.v1."
_HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
_WRITES: Final = (MethodPolicy.ROUTE_WRITE, MethodPolicy.ROUTE_DELIVER)
# A client needs the map to find a server that has capacity, and a watch is idle most of the time.
_UNQUEUED: Final = (MethodPolicy.ROUTE_MAP, MethodPolicy.ROUTE_WATCH)
_DATA_STREAMS: Final = ("UploadBlob", "DownloadBlob", "DownloadPart")
_SERVER_IS_FULL: Final = "it has reached its limit of concurrent calls"
_QUEUE_IS_LONG: Final = (
    "the calls of this caller that are waiting would make this one miss its deadline"
)


class RefusalStatus(NamedTuple):
    """The arguments with which an unread call is aborted."""

    code: grpc.StatusCode
    message: str
    trailers: tuple[tuple[str, str | bytes], ...]


class Admission:
    """The limits and queues of one server. Without `control`, it has only those of each caller.

    `find_bottleneck` names the node on which the calls for an account wait.
    """

    def __init__(self, callers: CallerLimiter, control: AdmissionControl | None) -> None:
        self.callers = callers
        self.control = control
        self.queue = FairQueue()
        self.gate = receiving.ReceiveGate()
        self.find_bottleneck: Callable[[str], Hashable] = lambda _: None
        # Reading the certificate would be a large part of the cost of a refusal.
        self.callers_by_peer: dict[str, str] = {}
        self.accepted = Counter[str]()  # The tasks of these calls start in the next iteration.

    def remember_peer(self, caller: str, context: Any, *, is_from_server: bool) -> None:
        """Note the connection of a caller that has a queue or was refused."""
        if is_from_server:
            return  # Its connection carries the calls of several callers.
        if len(self.callers_by_peer) >= PEERS_MAX:
            self.callers_by_peer.clear()
        self.callers_by_peer[context.peer()] = caller


class MethodAdmission:
    """Admits the calls of one method, with the decisions that depend only on it computed once."""

    def __init__(self, server: Admission, path: str, *, streaming: bool) -> None:
        self._server = server
        self._path = path
        self._streaming = streaming
        self._is_public = path.startswith(_API)
        # The limits of the server spare calls between nodes, health checks and reflection.
        self._control = server.control if self._is_public else None
        self._cost = call_memory.find_cost(path, streaming=streaming)
        self._content_path = large_requests.CONTENT_PATHS.get(path)
        self._gateway_request = large_requests.GATEWAY_REQUESTS.get(path)
        self.may_be_large = bool(self._content_path or self._gateway_request)
        declared = method_policies.load_methods(method_policies.PUBLIC_PACKAGE).get(path)
        route = declared.policy.route if declared else MethodPolicy.ROUTE_UNSPECIFIED
        self._bulkhead = MethodPolicy.ROUTE_WRITE if route in _WRITES else route
        # Operators must still be able to inspect and repair an overloaded cluster.
        roles = access.TABLE.get(path, ())
        is_for_services = Role.SERVICE in roles
        is_work = path.endswith(_DATA_STREAMS) if streaming else route not in _UNQUEUED
        self.is_queued = self._control is not None and is_for_services and is_work
        is_for_operators = Role.OPERATOR in roles and not is_for_services
        has_reserve = is_for_operators or route == MethodPolicy.ROUTE_MAP or path == _HEALTH_CHECK
        self._extra_calls = RESERVED_CALLS if has_reserve else 0

    def refuse_unread(self, context: Any) -> RefusalStatus | None:
        """Return the status with which a call that has just arrived must be refused, if any."""
        server = self._server
        if not self.is_queued or not server.callers_by_peer:
            return None
        caller = server.callers_by_peer.get(context.peer())
        if caller is None:
            return None
        control = self._control
        if control is not None and not self._streaming and control.is_full(1):
            server.queue.record_refusal(caller)
            return _build_refusal(_SERVER_IS_FULL, control.record_rejection())
        if not server.queue.is_overloaded(caller):
            return None
        unread = server.accepted[caller] + server.gate.count_unread(caller)
        if unread >= UNREAD_MAX:
            server.queue.record_unread_refusal(caller)
        elif unread >= server.queue.get_seat_limit(caller):
            # A quiet caller would wait while calls are read that then find no seat. Healthy callers
            # have such bursts too, so this refusal must not prolong the overload.
            server.queue.record_refusal(caller)
        else:
            if not server.accepted:
                asyncio.get_running_loop().call_soon(server.accepted.clear)
            server.accepted[caller] += 1
            return None
        return _build_refusal(_QUEUE_IS_LONG, compute_retry_delay_ms(UNREAD_RETRY_S))

    def open(self, presented: Principal | None, caller: Principal | None, context: Any) -> OpenCall:
        """Count a call against the limits. Raise OverloadedError or RateLimitedError.

        `caller` differs from `presented` if a router acts for it.
        """
        server = self._server
        name = (
            f"plaintext{CONNECTION_SEPARATOR}{context.peer()}" if caller is None else caller.label
        )
        control = self._control
        usage = server.callers.get_usage(presented)
        is_from_server = presented is not None and usage is None
        try:
            is_nearly_full = control is not None and control.is_full(1 - SPARE_CALLS_SHARE)
            if is_nearly_full and self.is_queued and server.queue.has_backlog(name):
                raise errors.OverloadedError(
                    "the server is overloaded, and calls of this caller are already waiting",
                    retry_after_ms=compute_retry_delay_ms(UNREAD_RETRY_S),
                )
            open_call = server.callers.open(
                usage, control, streaming=self._streaming, extra_calls=self._extra_calls
            )
        except errors.MailraftError:
            server.queue.record_refusal(name)
            server.remember_peer(name, context, is_from_server=is_from_server)
            raise
        open_call.is_from_server = is_from_server
        is_gateway = presented is not None and presented.role is Role.GATEWAY
        open_call.is_relayed = open_call.is_from_server or is_gateway
        # A service can also call this server itself, and those calls have a queue of their own.
        open_call.caller = f"{name}{CONNECTION_SEPARATOR}" if open_call.is_from_server else name
        # The node that forwarded a call has admitted it, and holds a seat while it waits for it.
        is_from_node = presented is None or presented.role is Role.NODE
        keys = [key for key, _ in context.invocation_metadata() or ()]
        is_forwarded = is_from_node and access.FORWARDED_KEY in keys
        open_call.is_routed = metadata.EPOCH_KEY in keys
        open_call.needs_seat = self.is_queued and not is_forwarded
        return open_call

    async def receive(self, open_call: OpenCall, context: Any, bytes_max: int | None) -> bytes:
        """Read the single serialized request of a call, and count its bytes.

        Raises OverloadedError, and the errors of `receive_request`.
        """
        may_be_large = self._gateway_request or (self._content_path and not open_call.is_routed)
        if may_be_large and metadata.SMALL_REQUEST_KEY not in _read_metadata(context):
            return await self._receive_mail(open_call, context)
        if open_call.is_from_server:
            raw = await incoming.receive_request(context, bytes_max)
        else:
            ticket = await self._wait_to_read(open_call, context, may_be_large=False)
            try:
                raw = await ticket.read(context, bytes_max)
            finally:
                ticket.release()
        open_call.hold(len(raw))
        return raw

    def bind_stream_read(
        self, open_call: OpenCall, context: Any, *, is_upload: bool
    ) -> Callable[[], Awaitable[Any]]:
        """Return the function that reads the next message of a client stream."""
        # The cluster's own processes send no oversized messages, and their streams serve everyone.
        if open_call.is_relayed or not self._is_public or process_budget.limit_bytes is None:
            return functools.partial(context.read)
        return self._server.gate.bind_stream(open_call.caller, context, is_upload=is_upload)

    def _remember_peer(self, open_call: OpenCall, context: Any) -> None:
        is_from_server = open_call.is_from_server
        self._server.remember_peer(open_call.caller, context, is_from_server=is_from_server)

    async def _wait_to_read(
        self, open_call: OpenCall, context: Any, *, may_be_large: bool
    ) -> receiving.ReadTicket:
        gate = self._server.gate
        if ticket := gate.try_enter(open_call.caller, may_be_large=may_be_large):
            return ticket
        self._remember_peer(open_call, context)
        budget_s = _get_budget_s(context)
        unread_before = gate.count_unread(open_call.caller)
        arrival_s = time.monotonic()
        flow = None
        if may_be_large:
            # Nothing else is known about a request before it is read.
            flow = self._path, context.peer(), _read_metadata(context).get(metadata.ACCOUNT_KEY)
        async with large_requests.limit_wait():
            ticket = await gate.enter(open_call.caller, may_be_large=may_be_large, flow=flow)
        self._server.queue.record_read_wait(
            open_call.caller,
            time.monotonic() - arrival_s,
            budget_s,
            unread_before=unread_before,
            unread=gate.count_unread(open_call.caller),
        )
        return ticket

    async def _receive_mail(self, open_call: OpenCall, context: Any) -> bytes:
        """Read a request that may be large. A large one keeps its place until its work starts."""
        gate = self._server.gate
        ticket = await self._wait_to_read(open_call, context, may_be_large=True)
        try:
            raw = await ticket.read(context, None)
            if len(raw) <= REQUEST_MAX_BYTES:
                open_call.hold(len(raw))
                return raw
            if self._gateway_request:
                large_requests.check_field_count(raw, self._gateway_request)
            else:
                large_requests.check_mostly_content(raw, self._content_path or ())
            pool = call_memory.LARGE_REQUESTS
            if receiving.is_memory_short() and gate.count_large() > large_requests.WAITING_MAX:
                raise pool.reject()
            async with large_requests.limit_wait():
                await open_call.hold_large()
                await pool.acquire(len(raw))
                open_call.adopt(pool, len(raw))
            return raw
        finally:
            ticket.release()

    async def start(self, open_call: OpenCall, request: Any, context: Any) -> None:
        """Wait until the work of a call may start, and reserve its memory.

        `request` is None for a client stream. Raises OverloadedError.
        """
        if open_call.needs_seat:
            # A router has admitted its calls, and its batches contain those of several callers.
            budget_s = math.inf if open_call.is_from_server else _get_budget_s(context)
            try:
                seat = self._take_seat(open_call, request, budget_s)
                if seat.started_s is None:
                    await self._wait_in_memory(open_call, seat)
            except errors.OverloadedError:
                self._remember_peer(open_call, context)
                raise
        # A larger request has reserved its memory when it was read.
        if self._cost is not None and open_call.request_bytes <= REQUEST_MAX_BYTES:
            try:
                self._cost.reserve(open_call, context, open_call.request_bytes)
            except errors.OverloadedError:
                self._server.queue.record_refusal(open_call.caller)
                raise

    async def resume(self, open_call: OpenCall, request: Any) -> None:
        """Wait for a seat for the next part of a stream, which is never refused halfway."""
        if open_call.needs_seat:
            open_call.release_seat()
            await self._take_seat(open_call, request, math.inf).wait()

    def _take_seat(self, open_call: OpenCall, request: Any, budget_s: float) -> Seat:
        account = open_call.account = open_call.account or _get_first_account(request)
        current_account.set(account)
        is_local = open_call.is_routed or not account
        bottleneck = None if is_local else self._server.find_bottleneck(account)
        # A large request holds one of few places, so it must not wait behind small ones.
        is_large = open_call.request_bytes > REQUEST_MAX_BYTES
        # Each level waits for other replicas, of which one may have failed.
        bulkhead = self._bulkhead, bottleneck, get_level_label(request), is_large
        if open_call.is_from_server:
            account = ""  # A router with few calls is not quiet, because those are large batches.
        open_call.seat = self._server.queue.admit(
            open_call.caller,
            account,
            self._path,
            budget_s,
            bulkhead,
            is_relay=open_call.is_relayed,
            size_bytes=open_call.request_bytes,
        )
        return open_call.seat

    async def _wait_in_memory(self, open_call: OpenCall, seat: Seat) -> None:
        """Wait with a reservation. A full pool refuses only the callers that have long queues."""
        size_bytes = call_memory.QUEUED_BYTES + min(open_call.request_bytes, REQUEST_MAX_BYTES)
        pool = call_memory.QUEUED
        is_reserved = pool.try_reserve(size_bytes)
        if not is_reserved and seat.caller.demand - seat.caller.running <= SHORT_QUEUE_MAX:
            pool = call_memory.QUIET
            is_reserved = pool.try_reserve(size_bytes)
        if not is_reserved:
            self._server.queue.record_refusal(open_call.caller)
            raise pool.reject()
        try:
            await seat.wait()
        finally:
            pool.release(size_bytes)


def _read_metadata(context: Any) -> dict[str, Any]:
    return dict(context.invocation_metadata() or ())


def _get_budget_s(context: Any) -> float:
    remaining_s: float | None = context.time_remaining()
    return limits.DEADLINE_MAX_MS / 1000 if remaining_s is None else remaining_s


def _get_first_account(request: Any) -> str:
    """Return the account of a request or of its first item, or "" if there is no valid one."""
    if isinstance(request, delivery_pb2.DeliverMessagesRequest):
        recipients = request.deliveries[0].recipients if request.deliveries else ()
        request = recipients[0] if recipients else None
    elif isinstance(request, batch_pb2.ExecuteRequest) and request.items:
        item = request.items[0]
        request = getattr(item, item.WhichOneof("request") or "", None)
    elif isinstance(request, blob_pb2.UploadBlobRequest):
        request = request.header
    account: str = getattr(request, "account_id", "")
    return account if len(account) <= limits.ACCOUNT_ID_MAX_BYTES else ""


def _build_refusal(cause: str, retry_after_ms: int) -> RefusalStatus:
    # With a rounded delay, the status is nearly always in the cache.
    rounded_ms = math.ceil(retry_after_ms / RETRY_STEP_MS) * RETRY_STEP_MS
    return _encode_refusal(cause, rounded_ms)


@functools.lru_cache(maxsize=128)  # Encoding the status would be a third of a refusal's cost.
def _encode_refusal(cause: str, retry_after_ms: int) -> RefusalStatus:
    message = f"the server is overloaded: {cause}"
    error = errors.OverloadedError(message, retry_after_ms=retry_after_ms)
    return RefusalStatus(error.code, error.format_message(), error.trailing_metadata())
