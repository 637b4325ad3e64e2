"""Runs the method calls of one request in order (RFC 8620 sections 3.4 to 3.10)."""

from __future__ import annotations

import asyncio
import logging

from mailraft.gateway.common.metrics import GatewayMetrics
from mailraft.gateway.jmap.core import limits
from mailraft.gateway.jmap.core.call import (
    JSON_MEMORY_FACTOR,
    JmapContext,
    MethodCall,
    response_too_large,
)
from mailraft.gateway.jmap.core.encoding import encode_response
from mailraft.gateway.jmap.core.errors import MethodError, convert_store_error
from mailraft.gateway.jmap.core.pointers import ResultReferences
from mailraft.gateway.jmap.core.request import Invocation, JmapRequest
from mailraft.gateway.jmap.core.values import JsonObject, encode_json
from mailraft.gateway.jmap.methods.table import METHODS, JmapMethod
from mailraft.wire import errors

log = logging.getLogger(__name__)


class MethodDispatcher:
    """Builds the Response object of one request."""

    def __init__(self, context: JmapContext, metrics: GatewayMetrics) -> None:
        self._context = context
        self._metrics = metrics
        self._references = ResultReferences()
        self._encoded: list[bytes] = []
        self._deadline_s = asyncio.get_running_loop().time() + limits.REQUEST_TIMEOUT_S

    async def run(self, request: JmapRequest) -> bytes:
        """Run all calls, and return the JSON of the response."""
        for invocation in request.calls:
            await self._respond(invocation)
            await self._context.pacer.checkpoint()  # Some calls do no I/O.
        others: JsonObject = {"sessionState": self._context.user.session_state}
        if request.created_ids is not None:
            others["createdIds"] = self._context.created_ids
        return b'{"methodResponses":[%b],%b' % (b",".join(self._encoded), encode_json(others)[1:])

    async def _respond(self, invocation: Invocation, *, is_implicit: bool = False) -> None:
        name, arguments, call_id = invocation
        method = METHODS.get(name)
        try:
            if method is None or not (is_implicit or self._is_enabled(method)):
                raise MethodError("unknownMethod", f"no capability in `using` has {name}")
            if self._context.response_bytes > limits.RESPONSE_MAX_BYTES:
                raise response_too_large()
            call = MethodCall(self._context, self._references.resolve(arguments))
            result = await self._call(method, call)
        except MethodError as error:
            self._metrics.jmap_calls.labels(name if method else "unknown", error.kind).inc()
            await self._add(Invocation("error", error.body, call_id))
            return
        self._metrics.jmap_calls.labels(name, "ok").inc()
        await self._add(Invocation(name, result, call_id), call.output_bytes)
        if call.implicit_email_set is not None:
            implicit = Invocation("Email/set", call.implicit_email_set, call_id)
            await self._respond(implicit, is_implicit=True)

    def _is_enabled(self, method: JmapMethod) -> bool:
        # Bulwark and jmap-webmail name only mail when they send, and ignore the refusal.
        return not self._context.using.isdisjoint((method.capability, limits.MAIL))

    async def _call(self, method: JmapMethod, call: MethodCall) -> JsonObject:
        try:
            async with asyncio.timeout_at(self._deadline_s):
                return await self._call_in_account(method, call)
        except MethodError as error:
            failure = error
        except errors.MailraftError as error:
            failure = convert_store_error(error)
            if failure.kind.startswith("server"):
                log.warning("a JMAP call failed: %s", error.name)
        except TimeoutError:
            kind = "serverPartialFail" if method.is_write else "serverUnavailable"
            failure = MethodError(kind, "the request has taken too long")
        except Exception:
            # The client must still learn the results of its other calls.
            log.exception("a JMAP call failed")
            failure = MethodError("serverFail", "the server has an internal error")
        if call.has_written:  # Every other error promises that nothing has changed.
            raise MethodError("serverPartialFail", str(failure))
        raise failure

    async def _call_in_account(self, method: JmapMethod, call: MethodCall) -> JsonObject:
        if not method.has_account:
            return await method.run(call)
        call.account = await self._context.open_account(call.arguments.require("accountId", str))
        entry = call.account.entry
        if method.capability not in entry.capabilities:
            problem = f"the user's rights in this account do not include {method.capability}"
            raise MethodError("accountNotSupportedByMethod", problem)
        if method.is_write and entry.is_read_only:
            raise MethodError("accountReadOnly", "the user may only read this account")
        return {"accountId": entry.id, **await method.run(call)}

    async def _add(self, response: Invocation, counted_bytes: int = 0) -> None:
        encoded = await encode_response(response, counted_bytes, self._context.pacer)
        self._encoded.append(encoded)
        self._references.responses.append(response)
        self._context.response_bytes += len(encoded)
        self._context.reservation.grow(JSON_MEMORY_FACTOR * max(0, len(encoded) - counted_bytes))
