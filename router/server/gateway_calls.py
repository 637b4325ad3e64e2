"""Forwards the calls of ROUTE_GATEWAY from a node or a router to the gRPC listener of a gateway.

A call goes to another gateway if the first one is unreachable, stops or no longer answers probes.
It is never repeated merely because it is slow: a gateway delays a wrong password on purpose, and
the login would be counted twice.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from google.protobuf.message import Message

from mailraft.router.aio.nodes import AsyncClusterView
from mailraft.router.aio.pool import ConnectionPool
from mailraft.router.core.failures import (
    AttemptTimeoutError,
    ConnectFailedError,
    LostError,
    make_commit_unknown,
)
from mailraft.router.core.methods import ApiMethod, is_idempotent
from mailraft.router.server.gateway_directory import GatewayDirectory
from mailraft.wire import callees, errors, feature_levels, limits, submissions, tracing
from mailraft.wire.credentials import AnyCredentials
from mailraft.wire.memory import MIB, process_budget
from mailraft.wire.memory_waits import hold_memory
from mailraft.wire.metadata import SMALL_REQUEST_METADATA
from mailraft.wire.server import access, call_stats, large_requests

PROBE_INTERVAL_S: Final = 1.0  # A gateway is probed at this interval while a call waits for it.
PAUSE_FIRST_S: Final = 0.02
PAUSE_MAX_S: Final = 0.25
# This limits the harm of a request that makes every gateway crash.
LOST_ATTEMPTS_MAX: Final = 3
_NOT_SERVED: Final = (ConnectFailedError, errors.GatewayUnavailableError)
# Besides the parsed request, there are its serialized form and gRPC's buffer.
_FORWARDED_COPIES: Final = 2
_MEMORY: Final = process_budget.get_pool("forwarded_sends", 8 * MIB)

# This function serves a request of the current caller before a deadline on the monotonic clock.
ServeGatewayCall = Callable[[ApiMethod, Message, float], Awaitable[Message]]


class GatewayForwarder:
    """Sends each call to one of the registered listeners, with the identity of its caller."""

    def __init__(self, nodes: AsyncClusterView, credentials: AnyCredentials) -> None:
        self._pool = ConnectionPool(credentials, metadata=access.FORWARDED_METADATA)
        self._pool.get_callee = lambda _: callees.GATEWAY
        self._directory = GatewayDirectory(nodes, self._pool)

    async def close(self) -> None:
        await self._directory.close()
        await self._pool.close()

    async def check_gateway_level(self, request: Message) -> None:
        """Raise FeatureNotEnabledError if a running gateway would ignore a part of a request.

        The cluster's level covers only the nodes, and any gateway can transmit queued mail.
        """
        needed = submissions.get_required_level(request)
        if needed <= feature_levels.GATEWAY_CALLS:
            return
        if await self._directory.has_gateway_below(needed):
            raise errors.FeatureNotEnabledError(
                f"this call needs feature level {needed}, which a running gateway lacks: "
                f"upgrade every gateway to {feature_levels.get_first_release(needed)} or newer"
            )

    def guard(self, serve: ServeGatewayCall) -> ServeGatewayCall:
        """Return a gateway's own handler, preceded by the check of the other gateways."""

        async def check_and_serve(method: ApiMethod, request: Message, end_s: float) -> Message:
            await self.check_gateway_level(request)
            return await serve(method, request, end_s)

        return check_and_serve

    async def forward(self, method: ApiMethod, request: Message, end_s: float) -> Message:
        """Return a gateway's response to a request, or raise its error.

        Raises GatewayUnavailableError if no gateway has served the request, and CommitUnknownError
        if a gateway has failed while it was serving a mutation.
        """
        await self.check_gateway_level(request)
        lost: list[str] = []
        try:
            async with _reserve_copies(end_s):
                return await self._try_gateways(method, request, end_s, lost)
        except errors.MailraftError as error:
            is_temporary = error.retryable or isinstance(error, errors.TimedOutError)
            if lost and method.mutation and is_temporary:
                raise make_commit_unknown(error, getattr(request, "request_id", b"")) from None
            raise

    async def _try_gateways(
        self, method: ApiMethod, request: Message, end_s: float, lost: list[str]
    ) -> Message:
        """Try every listener in rounds, and add those to `lost` whose outcome is unknown."""
        directory = self._directory
        started_s = time.monotonic()
        pause_s = PAUSE_FIRST_S
        failure = "none was found before the deadline"
        directory.refresh()
        while True:
            for address in directory.list_addresses():
                try:
                    return await self._send(address, method, request, end_s)
                except _NOT_SERVED as error:
                    failure = error.message
                except AttemptTimeoutError as error:
                    lost.append(address)
                    directory.record_failure(address)
                    raise errors.DeadlineExceededError(error.message) from None
                except LostError as error:
                    lost.append(address)
                    failure = error.message
                directory.record_failure(address)
                lost_max = LOST_ATTEMPTS_MAX if is_idempotent(method, request) else 1
                if len(lost) >= lost_max or time.monotonic() >= end_s:
                    raise _make_unavailable_error(method, failure)
            if directory.is_empty_since(started_s):
                raise _make_unavailable_error(method, "none is registered with the cluster")
            if time.monotonic() + 2 * pause_s >= end_s:
                raise _make_unavailable_error(method, failure)
            directory.refresh(PAUSE_MAX_S)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    async def _send(
        self, address: str, method: ApiMethod, request: Message, end_s: float
    ) -> Message:
        """Make one attempt, and abandon it if the gateway hangs while another one responds."""
        metadata = (*access.build_forwarding_metadata(method.path), *tracing.build_metadata())
        # Measuring the request would serialize all of it once more.
        may_be_large = method.path in large_requests.GATEWAY_REQUESTS
        call = call_stats.get_current_call()
        if may_be_large and call is not None and 0 < call.request_bytes <= limits.RPC_MAX_BYTES:
            metadata = (*metadata, *SMALL_REQUEST_METADATA)
        connection = self._pool.get_connection(address, streams=may_be_large)
        try:
            async with asyncio.timeout(None) as attempt:
                monitor = asyncio.create_task(self._monitor(address, attempt))
                try:
                    # The pool need not count the bytes, because the interceptor has reserved them.
                    timeout_s = end_s - time.monotonic()
                    return await connection.unary(
                        method, request, timeout_s, metadata, is_large=_measure_large_request() > 0
                    )
                finally:
                    monitor.cancel()
        except TimeoutError:
            raise LostError(f"{address} has stopped responding") from None

    async def _monitor(self, address: str, attempt: asyncio.Timeout) -> None:
        directory = self._directory
        while True:
            await asyncio.sleep(PROBE_INTERVAL_S)
            # A gateway that is stopping refuses the probe, but still finishes its calls.
            if not isinstance(await directory.probe(address), AttemptTimeoutError):
                continue
            directory.record_failure(address)
            directory.refresh(PROBE_INTERVAL_S)
            for other in directory.list_addresses():
                if other != address and await directory.probe(other) is None:
                    attempt.reschedule(0)
                    return


def _measure_large_request() -> int:
    """Return the size of the current call's request if it exceeds the usual limit, or else 0."""
    call = call_stats.get_current_call()
    request_bytes = 0 if call is None else call.request_bytes
    return request_bytes if request_bytes > limits.RPC_MAX_BYTES else 0


@asynccontextmanager
async def _reserve_copies(end_s: float) -> AsyncIterator[None]:
    """Reserve the memory for forwarding a large request, or raise OverloadedError."""
    size_bytes = _FORWARDED_COPIES * _measure_large_request()
    if not size_bytes:
        yield
        return
    async with hold_memory(_MEMORY, size_bytes, (end_s - time.monotonic()) / 2):
        yield


def _make_unavailable_error(method: ApiMethod, failure: str) -> errors.GatewayUnavailableError:
    return errors.GatewayUnavailableError(
        f"{method.name} needs a running gateway with the setting grpc_address: {failure}"
    )
