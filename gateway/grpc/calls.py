"""Passes the calls of ROUTE_GATEWAY to the servicers of a gateway.

A servicer is an object with a method `async def Name(self, request, call)` for each of its RPCs.
The method returns the response or raises a MailraftError. The interceptor has checked the caller's
role and permissions, and the `account_id` of the request. Only the servicer knows the account to
which an address resolves, so it must check that account against `call.scope`.
"""

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Self

from google.protobuf.message import Message

from mailraft.client import AsyncClient
from mailraft.router.core.failures import make_commit_unknown
from mailraft.router.core.methods import METHODS, ApiMethod, Route, get_method
from mailraft.v1 import common_pb2
from mailraft.wire import deletions, errors
from mailraft.wire.server import access
from mailraft.wire.server.account_scope import ALL, AccountScope


@dataclass(frozen=True, slots=True)
class GatewayCall:
    """The context in which a servicer handles one request."""

    caller: access.Principal | None  # A plaintext connection has no caller and no restrictions.
    # This client has the caller's role and name. It does not enforce the caller's scope.
    caller_client: AsyncClient
    deadline_s: float  # The servicer is cancelled at this value of time.monotonic().

    @property
    def scope(self) -> AccountScope:
        """The accounts that the caller's certificate allows."""
        return ALL if self.caller is None else self.caller.accounts


class DelegatingClient(AsyncClient):
    """A client with the listener's certificate, which can make unary calls for a caller."""

    def __init__(self, servers: Sequence[str], **options: Any) -> None:
        super().__init__(servers, **options)
        self._transport.names_caller = True
        self._caller: access.Principal | None = None

    def for_caller(self, caller: access.Principal | None) -> Self:
        """Return a view with the role and name of a caller. The view must not be closed."""
        view = copy.copy(self)
        view._caller = None if caller is None else access.Principal(caller.role, caller.name)
        return view

    async def _send(self, request: Any, deadline_s: float) -> Any:
        # Small calls are combined into batches that name no caller, so a node cannot check them.
        if self._caller is not None:
            path = get_method(request).path
            access.authorize_method(path, self._caller, ())
            access.authorize_request(path, self._caller, request)
        with _act_as(self._caller):
            return await super()._send(request, deadline_s)


ServicerMethod = Callable[[Any, GatewayCall], Awaitable[Message]]


class ServicerTable:
    """Finds the servicer of each RPC by the name of the RPC, and calls it."""

    def __init__(self, servicers: Sequence[object], client: DelegatingClient) -> None:
        self._client = client
        self._handlers: dict[ApiMethod, ServicerMethod] = {
            method: getattr(servicer, method.name)
            for method in METHODS.values()
            for servicer in servicers
            if method.route is Route.GATEWAY and hasattr(servicer, method.name)
        }

    async def serve(self, method: ApiMethod, request: Message, end_s: float) -> Message:
        """Return the response to a request of the current caller, or fail at the time `end_s`."""
        handler = self._handlers.get(method)
        if handler is None:
            raise errors.UnimplementedError(f"this gateway does not serve {method.name}")
        caller = access.get_caller()
        call = GatewayCall(caller, self._client.for_caller(caller), end_s)
        request_id = getattr(request, "request_id", b"")
        # A servicer may delete a draft with the gateway's own certificate.
        session = common_pb2.UserSession(protocol="grpc", user=str(caller or ""))
        try:
            with deletions.act_for_session(session):
                async with asyncio.timeout(end_s - time.monotonic()):
                    return await handler(request, call)
        except errors.CommitUnknownError as error:
            # The error names the request ID of one step, but the caller must repeat its own.
            raise make_commit_unknown(error, request_id) from None
        except errors.UnavailableError as error:
            if error.reason:
                raise
            # A router would take this status without a reason for the loss of the gateway.
            raise errors.DependencyUnavailableError(error.message) from None
        except TimeoutError:
            late = errors.DeadlineExceededError(f"{method.name} did not finish before the deadline")
            if method.mutation:
                raise make_commit_unknown(late, request_id) from None
            raise late from None


@contextmanager
def _act_as(caller: access.Principal | None) -> Iterator[None]:
    previous = access.get_caller()
    access.set_caller(caller)
    try:
        yield
    finally:
        access.set_caller(previous)
