"""Fixtures that serve ManageSieve for a single-node cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from listeners import run_listener
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.client import AsyncClient
from mailraft.gateway.auth.logins import LoginManager
from mailraft.gateway.managesieve.server import ManageSieveServer
from mailraft.gateway.managesieve.settings import ManageSieveOptions
from mailraft.sieve import Limits
from managesieve_client import PASSWORD_HASH, ManageSieveTestClient, connect


@pytest.fixture
async def store(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a single-node cluster in which alice can log in."""
    async with AsyncClient(node, insecure=True) as client:
        await client.set_password("alice", PASSWORD_HASH)
        yield client


@pytest.fixture
async def start_server(store: AsyncClient) -> AsyncIterator[Callable[..., Awaitable[int]]]:
    """Yield a function that starts a ManageSieve server with some settings and returns its port."""
    async with AsyncExitStack() as stack:

        async def start(tls: Any = None, **values: Any) -> int:
            options = ManageSieveOptions(**{"plain_login": True, **values})
            logins = LoginManager(store, AddressResolver(store))
            server = ManageSieveServer(
                store, logins, options, tls, sieve_limits=Limits(max_redirects=4)
            )
            return await stack.enter_async_context(run_listener(server.serve))

        yield start


@pytest.fixture
async def sieve(
    start_server: Callable[..., Awaitable[int]],
) -> AsyncIterator[ManageSieveTestClient]:
    """Yield a ManageSieve client that is logged in as alice."""
    async with connect(await start_server()) as client:
        yield client
