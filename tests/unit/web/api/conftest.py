"""One node with two web servers for each module, and a new domain with a token for each test."""

from __future__ import annotations

import secrets
from dataclasses import replace

import pytest
import pytest_asyncio

from mailraft.accounts.administration.authority import AdminAuthority
from web_site import run_web_site


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """Yield a site whose second web server is at `second_url`."""
    async with run_web_site(tmp_path_factory.mktemp("site")) as running:
        running.second_url = running.visit(await running.add_server()).url
        yield running


@pytest.fixture
def domain():
    """Return a domain that no other test uses."""
    return f"{secrets.token_hex(4)}.test"


@pytest_asyncio.fixture(loop_scope="module")
async def api(site, domain):
    """Return a caller for paths below /api/v1, who may have three accounts in the domain."""
    visitor = await site.use_token(AdminAuthority((domain,), 3, None, 1000), domain)
    return replace(visitor, url=f"{site.url}/api/v1")


@pytest.fixture
def second(site, api):
    """Return the same caller at the second web server."""
    return replace(api, url=f"{site.second_url}/api/v1")
