"""A small HTTP server on loopback that implements the hook protocol of docs/logins.md."""

from __future__ import annotations

import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web

from mailraft.gateway.auth.hook import HookAuthenticator

SHARED_SECRET = "shared secret"  # noqa: S105
HOOK_PASSWORD = "pässword of the hook"  # noqa: S105


class HookServer:
    """Knows the users in `users`, by login name and by address. All have HOOK_PASSWORD.

    If `respond` is set, it produces the responses instead.
    """

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self.users = {"carol": "Carol", "carol@example.org": "carol@example.org"}
        self.groups: list[str] | None = []  # Every user is in these groups.
        self.requests: list[dict[str, str]] = []
        self.respond: Callable[[web.Request], Awaitable[web.StreamResponse]] | None = None
        self._tls, self._runner = tls, None
        # While the server is stopped, this socket keeps other processes from taking its port.
        self.reservation = socket.socket()
        self.reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self.reservation.bind(("127.0.0.1", 0))
        self._port = self.reservation.getsockname()[1]
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._port}/login"

    def create_backend(self, **options: Any) -> HookAuthenticator:
        """Return a back end that asks this server."""
        return HookAuthenticator(self.url, SHARED_SECRET, **{"timeout_s": 30.0, **options})

    async def start(self) -> None:
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", self._handle)
        self._runner = web.AppRunner(application, shutdown_timeout=0.01, access_log=None)
        await self._runner.setup()
        await web.TCPSite(
            self._runner, "127.0.0.1", self._port, ssl_context=self._tls, reuse_port=True
        ).start()

    async def stop(self) -> None:
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        question = await request.json()
        self.requests.append(question)
        if self.respond is not None:
            return await self.respond(request)
        if request.headers.get("Authorization") != f"Bearer {SHARED_SECRET}":
            return web.Response(status=401)
        if question["operation"] == "check":
            return web.json_response({})
        user = self.users.get(question.get("address") or question["user"].lower())
        if user is None:
            return web.json_response({"result": "unknown_user"})
        if question["operation"] == "list_groups":
            return web.json_response({"result": "accepted", "user": user, "groups": self.groups})
        # Like an LDAP server, this hook would accept an empty password.
        if question["operation"] == "authenticate" and question["password"] not in (
            HOOK_PASSWORD,
            "",
        ):
            return web.json_response({"result": "rejected"})
        return web.json_response({"result": "accepted", "user": user})


@asynccontextmanager
async def run_hook(tls: ssl.SSLContext | None = None) -> AsyncIterator[HookServer]:
    """Run a hook server on a free port."""
    server = HookServer(tls)
    with server.reservation:
        await server.start()
        try:
            yield server
        finally:
            await server.stop()
