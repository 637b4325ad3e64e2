"""Runs Request objects within the limits that HTTP and WebSocket share (RFC 8620 section 3)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from mailraft.gateway.common.admission import AdmissionRefusedError, CommandSeat, GatewayAdmission
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.common.spool import Spool, SpoolFullError
from mailraft.gateway.common.watching import AccountWatchRegistry
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.buffers import AccountBuffers, BufferPool, BufferReservation
from mailraft.gateway.jmap.core.call import JSON_MEMORY_FACTOR, JmapContext
from mailraft.gateway.jmap.core.errors import HttpProblemError
from mailraft.gateway.jmap.core.request import JmapRequest, parse_request
from mailraft.gateway.jmap.core.user import JmapUser
from mailraft.gateway.jmap.dispatch import MethodDispatcher
from mailraft.gateway.jmap.exchange import fill_spool
from mailraft.gateway.jmap.logins import PROTOCOL
from mailraft.gateway.jmap.push.changes import ChangeFollower
from mailraft.wire import errors

log = logging.getLogger(__name__)

INLINE_MAX_BYTES: Final = 64 * 1024  # A larger request is parsed in a thread.
REQUEST_ERRORS: Final = (HttpProblemError, SpoolFullError, errors.MailraftError)
_REQUEST_BASE_BYTES: Final = 128 * 1024
_SPOOLED_MIN_BYTES: Final = 512 * 1024
_STATUSES: Final[Mapping[type[errors.MailraftError], int]] = {
    errors.NotFoundError: 404,
    errors.RightsMissingError: 403,
    errors.OverQuotaError: 507,
    errors.LimitReachedError: 507,
    errors.FeatureNotEnabledError: 503,
}


class JmapApi:
    """The admission, the memory and the execution of the requests of one server."""

    def __init__(
        self, buffer_bytes: int, metrics: GatewayMetrics, admission: GatewayAdmission
    ) -> None:
        self._admission = admission
        self._metrics = metrics
        # A request waits for the memory of a message while it holds its own.
        self._request_buffers = BufferPool("jmap_requests", buffer_bytes // 2)
        self._message_buffers = BufferPool("jmap_messages", buffer_bytes // 2)
        self.requests = self.create_limit(
            limits.CONCURRENT_REQUESTS_MAX, "requests", "maxConcurrentRequests"
        )

    def create_limit(self, maximum: int, noun: str, name: str = "") -> ConnectionLimit:
        """Return a limit on the concurrent work of each user. `name` is that in the session."""

        def refuse(detail: str) -> HttpProblemError:
            self._admission.queue.record_refusal(PROTOCOL)
            if name:
                return HttpProblemError(429, detail, "limit", limit=name)
            return HttpProblemError(429, detail)

        return ConnectionLimit(maximum, f"concurrent {noun} of this user", refuse)

    async def take_seat(self, user: JmapUser, kind: str, size_bytes: int = 0) -> CommandSeat:
        """Wait for the user's turn. Raises AdmissionRefusedError."""
        seat = self._admission.create_seat(PROTOCOL)
        await seat.take(user.own.name, kind, size_bytes)
        return seat

    def get_message_buffers(self, user: JmapUser) -> AccountBuffers:
        """Return the memory in which a user's requests hold whole messages."""
        return AccountBuffers(self._message_buffers, user.own.name)

    def create_follower(self, user: JmapUser, watching: AccountWatchRegistry) -> ChangeFollower:
        """Return a follower of the user's accounts, which the caller must close."""
        reservation = BufferReservation(self._request_buffers)
        using = frozenset(limits.CAPABILITIES)
        context = JmapContext(user, using, {}, self.get_message_buffers(user), reservation)
        return ChangeFollower(context, watching, self._admission.create_seat(PROTOCOL))

    async def run(
        self,
        user: JmapUser,
        body: Spool,
        output: Spool,
        parse: Callable[[bytes], JmapRequest] = parse_request,
    ) -> bytes:
        """Run a request, and return its response unless that is so large that it is in `output`."""
        size_bytes = _REQUEST_BASE_BYTES + JSON_MEMORY_FACTOR * len(body)
        with await self.take_seat(user, "api", len(body)):
            async with self._request_buffers.reserve(user.own.name, size_bytes) as reservation:
                response = await self._dispatch(user, body.read(0, len(body)), parse, reservation)
                # The result of a write must not be lost because the spools are full.
                if len(response) <= _SPOOLED_MIN_BYTES:
                    return response
                await fill_spool(output, response)
                return b""

    async def _dispatch(
        self,
        user: JmapUser,
        body: bytes,
        parse: Callable[[bytes], JmapRequest],
        reservation: BufferReservation,
    ) -> bytes:
        if len(body) > INLINE_MAX_BYTES:
            request = await asyncio.to_thread(parse, body)
        else:
            request = parse(body)
        created_ids = request.created_ids or {}
        buffers = self.get_message_buffers(user)
        context = JmapContext(user, request.using, created_ids, buffers, reservation)
        return await MethodDispatcher(context, self._metrics).run(request)


def request_too_large() -> HttpProblemError:
    """Return the error for a request that exceeds maxSizeRequest."""
    detail = f"a request can have at most {limits.REQUEST_MAX_BYTES} bytes"
    return HttpProblemError(400, detail, "limit", limit="maxSizeRequest")


def convert_to_problem(error: Exception) -> HttpProblemError:
    """Return what a client is told about one of REQUEST_ERRORS."""
    if isinstance(error, HttpProblemError):
        return error
    if isinstance(error, AdmissionRefusedError) or not isinstance(error, errors.MailraftError):
        return HttpProblemError(503, str(error))
    for kind, status in _STATUSES.items():
        if isinstance(error, kind):
            return HttpProblemError(status, error.message)
    log.warning("a JMAP request failed: %s", error.name)
    return HttpProblemError(503, "the mail store or a login back end is unavailable or overloaded")
