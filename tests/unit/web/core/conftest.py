"""One node for each module, with a web server that has the login pages and some probe routes."""

from __future__ import annotations

import secrets

import pytest
import pytest_asyncio
from aiohttp import web

from mailraft.web.core.routes import RouteAccess, WebRoutes
from mailraft.web.server import ROUTES
from web_site import run_web_site

PROBES = WebRoutes(ROUTES)


@PROBES.get("/who", RouteAccess.SESSION)
@PROBES.get("/who/admin", RouteAccess.ADMIN)
@PROBES.get("/api/who", RouteAccess.TOKEN)
async def _name_caller(context):
    return web.Response(text=context.caller.name)


@PROBES.post("/notice", RouteAccess.USER)
async def _leave_notice(context):
    return context.redirect("/login", context.form["text"])


@PROBES.get("/api/bug", RouteAccess.PUBLIC)
async def _fail(_):
    raise ValueError("internal detail")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_site(tmp_path_factory):
    """The node and the first web server."""
    async with run_web_site(tmp_path_factory.mktemp("web"), routes=PROBES) as site:
        yield site


@pytest.fixture
def site(shared_site, monkeypatch):
    """The site with its clock reset, and without the delay after a wrong password."""
    monkeypatch.setattr("mailraft.gateway.auth.throttle.FAILURE_DELAY_MAX_S", 0)
    shared_site.clock_offset_s = 0
    return shared_site


@pytest.fixture
def name():
    """An account name that no other test uses."""
    return f"u{secrets.token_hex(4)}@example.org"
