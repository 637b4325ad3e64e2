"""Fixtures that serve POP3 for a single-node cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from mailraft.client import AsyncClient
from managesieve_client import PASSWORD_HASH
from pop3_client import run_pop3


@pytest.fixture
async def store(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of a single-node cluster in which alice can log in."""
    async with AsyncClient(node, insecure=True) as client:
        await client.set_password("alice", PASSWORD_HASH)
        yield client


@pytest.fixture
async def pop3_port(store: AsyncClient) -> AsyncIterator[int]:
    """Yield the port of a POP3 server at which alice can log in."""
    async with run_pop3(store) as port:
        yield port
