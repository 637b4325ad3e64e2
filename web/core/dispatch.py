"""The steps that every request passes: limits, authentication, access rule, CSRF and audit."""

from __future__ import annotations

import asyncio
import re
import time
from functools import partial
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl, urlencode

from aiohttp import web
from aiohttp.http import HttpProcessingError
from aiohttp.typedefs import Handler
from multidict import MultiDict

from mailraft.accounts.domains.stages import read_is_served_here
from mailraft.gateway.auth.throttle import TRACKED_KEYS_MAX, get_network
from mailraft.gateway.common.connection_limit import ConnectionLimit
from mailraft.gateway.listeners.forwarded import find_client_address
from mailraft.gateway.listeners.http import TimedHttpConnection
from mailraft.v1 import common_pb2
from mailraft.web.core.authentication import authenticate_session, authenticate_token
from mailraft.web.core.connections import CONNECTIONS_PER_NETWORK_MAX
from mailraft.web.core.context import WebContext
from mailraft.web.core.errors import WebError, convert_error
from mailraft.web.core.logins import PROTOCOL
from mailraft.web.core.multipart import split_form
from mailraft.web.core.routes import RouteAccess, WebRoute, WebRoutes
from mailraft.web.core.services import WebServices
from mailraft.wire import deletions
from mailraft.wire.caches import BudgetedLruCache
from mailraft.wire.fairness.account_shares import current_account
from mailraft.wire.memory import process_budget
from mailraft.wire.server.access import AuditEntry
from mailraft.wire.server.rate_limits import TokenBucket

LOGIN_PATH, SECOND_FACTOR_PATH = "/login", "/login/code"
SSO_PATH: Final = "/login/sso"
BODY_MAX_BYTES: Final = 256 * 1024
FIELDS_MAX: Final = 1_000
_REQUEST_BYTES: Final = 2 * BODY_MAX_BYTES  # The body exists as bytes and in its parsed form.
_REQUEST_MEMORY: Final = process_budget.get_pool("web_requests", 32 * _REQUEST_BYTES)
BODY_TIMEOUT_S, REQUEST_TIMEOUT_S = 20.0, 120.0
_OWN_ACCOUNT_RULES: Final = (RouteAccess.USER, RouteAccess.ADMIN_ACCOUNT, RouteAccess.SECOND_FACTOR)
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; style-src 'self'; img-src 'self'; form-action 'self'; "
        "frame-ancestors 'none'; base-uri 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "Server": "mailraft",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class WebDispatcher:
    """Builds the aiohttp application, in which a handler is reachable only through its rule."""

    def __init__(self, services: WebServices, routes: WebRoutes) -> None:
        self._services = services
        self._rates: BudgetedLruCache[str, TokenBucket] = BudgetedLruCache(
            "rate_limits", TRACKED_KEYS_MAX, entries_min=TRACKED_KEYS_MAX
        )
        # A request runs to its end when its client disconnects, so it needs limits of its own.
        self._running = ConnectionLimit(services.options.connections_max, "requests", _throttle)
        self._running_by_network = ConnectionLimit(
            CONNECTIONS_PER_NETWORK_MAX, "concurrent requests", _throttle
        )

        @web.middleware
        async def serve_unrouted(request: web.Request, handler: Handler) -> web.StreamResponse:
            is_routed = request.match_info.http_exception is None
            return await (handler(request) if is_routed else self._serve(None, request))

        self.application = web.Application(
            middlewares=[serve_unrouted], client_max_size=BODY_MAX_BYTES
        )
        for route in routes:
            # A link checker that sends HEAD must not use up a one-time link.
            has_head = route.method == "GET" and route.read_only
            # By default, a variable does not match braces, which a name can contain.
            path = re.sub(r"\{(\w+)\}", r"{\1:[^/]+}", route.path)
            for method in ("GET", "HEAD") if has_head else (route.method,):
                self.application.router.add_route(method, path, partial(self._serve, route))

    async def _serve(self, route: WebRoute | None, request: web.Request) -> web.StreamResponse:
        options, metrics = self._services.options, self._services.metrics
        connection = request.protocol
        assert isinstance(connection, TimedHttpConnection)
        forwarded_for = request.headers.getall("X-Forwarded-For", ())
        peer = find_client_address(request.remote or "", forwarded_for, options.trusted_proxies)
        context = WebContext(request, self._services, peer)
        has_cookie = bool(context.cookies.session)
        status = 503  # This is recorded if a shutdown cancels the request.
        connection.stop_idle_timer()
        try:
            with metrics.durations.time():
                response = await self._respond(route, context)
            status = response.status
        finally:
            connection.start_idle_timer()
            metrics.requests.labels(route.name if route else "unknown", status).inc()
            if route is not None:
                _write_audit_records(route, context, status)
        response.headers.update(SECURITY_HEADERS)
        response.headers.setdefault("Cache-Control", "no-store")
        if options.uses_https:
            response.headers["Strict-Transport-Security"] = "max-age=31536000"
        # Another site's request lacks the cookie, and a new one would replace the user's session.
        if route and route.access.uses_cookies and (route.method == "GET" or has_cookie):
            context.cookies.apply(response)
        return response

    async def _respond(self, route: WebRoute | None, context: WebContext) -> web.Response:
        network = get_network(context.peer)
        try:
            self._limit_rate(network)
            with (
                self._running_by_network.acquire(network),
                self._running.acquire(None),
                _REQUEST_MEMORY.hold(_REQUEST_BYTES),
            ):
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    return await _run(route, context)
        except Exception as cause:  # noqa: BLE001  # An unexpected one is logged.
            error = convert_error(cause)
        if f"{context.request.path}/".startswith("/api/"):
            return error.to_problem()
        response = context.render("error.html", error.status, error=error)
        response.headers.update(error.headers)
        return response

    def _limit_rate(self, network: str) -> None:
        bucket = self._rates.setdefault(network, TokenBucket(self._services.options.requests_per_s))
        if bucket.refill(time.monotonic()):
            raise _throttle("Too many requests come from your address")
        bucket.level -= 1


async def _run(route: WebRoute | None, context: WebContext) -> web.Response:
    if route is None:
        raise context.request.match_info.http_exception or web.HTTPNotFound()
    # The body comes first, so that a client cannot delay a request beyond a revocation.
    await _read_body(context)
    if route.access is RouteAccess.TOKEN:
        await authenticate_token(context)
    elif route.access.uses_cookies:
        await authenticate_session(context)
    if not route.access.admits(context.caller):
        return _refuse(route, context)
    current_account.set(context.caller.account_id or context.caller.name)
    if context.caller.name:  # The public pages do not depend on the store.
        await context.services.addresses.read_table()
    _parse_fields(context)
    if route.takes_files and context.request.content_type == "multipart/form-data":
        _parse_multipart(context)
    if route.access.uses_cookies and route.method != "GET":
        _check_csrf(context)
    if route.access in _OWN_ACCOUNT_RULES and not route.read_only:
        context.audit(context.caller.account_id)
    if route.access is RouteAccess.USER:
        table = context.services.addresses.table
        is_served = await read_is_served_here(context.client, table, context.caller.account_id)
        context.awaits_move = not is_served
    session_id = context.session.login.session_id if context.session else ""
    session = common_pb2.UserSession(protocol=PROTOCOL, id=session_id, user=context.caller.name)
    with deletions.act_for_session(session):
        return await route.handler(context)


def _refuse(route: WebRoute, context: WebContext) -> web.Response:
    """Send a browser to the step of the login that it lacks, or raise WebError."""
    if not RouteAccess.SESSION.admits(context.caller):
        path = SECOND_FACTOR_PATH if context.caller.awaits_second_factor else LOGIN_PATH
        if route.method != "GET":
            return context.redirect(f"{path}?expired=1")
        if route.path != "/" and route.access is not RouteAccess.SECOND_FACTOR:
            path += f"?{urlencode({'next': context.request.raw_path}, errors='replace')}"
        return context.redirect(path)
    if route.access is RouteAccess.SECOND_FACTOR:
        raise WebError(403, "You have already logged in.")
    if not context.caller.account_id:
        raise WebError(403, "This page belongs to a mail account, and a one-time link has none.")
    raise WebError(403, "Your account is not permitted to use this page.")


async def _read_body(context: WebContext) -> None:
    request = context.request
    if (request.content_length or 0) > BODY_MAX_BYTES:
        raise WebError(413, f"The request is larger than {BODY_MAX_BYTES // 1024} KiB.")
    if request.headers.get("Content-Encoding", "identity") != "identity":
        raise WebError(415, "The body of a request must not be compressed.")
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            context.body = await request.read()
    except TimeoutError:
        raise WebError(408, "The body of the request did not arrive in time.") from None
    except OSError, HttpProcessingError, web.RequestPayloadError:
        raise WebError(400, "The body of the request is incomplete or malformed.") from None


def _parse_fields(context: WebContext) -> None:
    request = context.request

    def parse(text: str) -> MultiDict[str]:
        return MultiDict(
            parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX)
        )

    try:
        request.raw_path.encode()  # aiohttp passes invalid bytes on as surrogates.
        context.query = parse(request.rel_url.raw_query_string)
        if request.content_type == "application/x-www-form-urlencoded":
            context.form = parse(context.body.decode())
    except ValueError:
        detail = f"The request is not valid UTF-8, or has more than {FIELDS_MAX:,} fields."
        raise WebError(400, detail) from None


def _parse_multipart(context: WebContext) -> None:
    try:
        for part in split_form(context.request.headers["Content-Type"], context.body):
            if part.is_file:
                context.files[part.name] = part.content
            else:
                context.form.add(part.name, part.content.decode())
    except ValueError:
        raise WebError(400, "The form with the file is incomplete or malformed.") from None


def _check_csrf(context: WebContext) -> None:
    # Without TLS, a server on another port of this host could set the cookie for a known token.
    is_foreign = context.request.headers.get("Sec-Fetch-Site") in ("cross-site", "same-site")
    if is_foreign or not context.cookies.is_csrf_token(context.form.get("csrf_token", "")):
        raise WebError(
            403,
            "The form has expired or came from another site, so nothing was changed. Go back, "
            "reload the page and try again. Your browser must accept cookies from this site.",
        )


def _write_audit_records(route: WebRoute, context: WebContext, status: int) -> None:
    """Record every change, and every request that was forbidden to a known caller."""
    caller, records = context.caller, context.audited
    is_change = not route.read_only and route.access.admits(caller)
    if not records and caller.name and (is_change or status == 403):
        records = [(caller.name, "")]
    reason = f"{status} {HTTPStatus(status).phrase}" if status >= 400 else ""
    if status >= 500:
        reason += "; the change may have been applied"
    for actor, name in dict.fromkeys(records):
        context.options.audit(AuditEntry(route.name, actor, context.peer, reason, name))


def _throttle(reason: str) -> WebError:
    return WebError(429, f"{reason}. Wait a moment and try again.", {"Retry-After": "1"})
