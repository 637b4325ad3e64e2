"""One JMAP server for each module of tests, with a new user for each test."""

from __future__ import annotations

import pytest_asyncio

from jmap_site import run_jmap_site


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """The running servers."""
    async with run_jmap_site(tmp_path_factory.mktemp("jmap")) as running:
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def user(site):
    """The client of a user with an empty account."""
    return await site.add_user()
