"""Fixtures that run OpenLDAP and an OpenID provider, or skip the tests that need them."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.compat.logins import directory_server, identity_provider


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def slapd(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[directory_server.Slapd]:
    """Yield a running OpenLDAP server."""
    if reason := directory_server.find_missing_requirement():
        pytest.skip(reason)
    async with directory_server.run_slapd(tmp_path_factory.mktemp("slapd")) as server:
        yield server


@pytest_asyncio.fixture(loop_scope="session")
async def provider(
    tmp_path_factory: pytest.TempPathFactory,
) -> AsyncIterator[identity_provider.IdentityProvider]:
    """Yield a running OpenID provider."""
    if reason := identity_provider.find_missing_requirement():
        pytest.skip(reason)
    async with identity_provider.run_provider(tmp_path_factory.mktemp("provider")) as server:
        yield server
