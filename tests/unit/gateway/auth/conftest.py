"""Fixtures for the tests of login back ends."""

from __future__ import annotations

import pytest

from imap_gateway import PASSWORD
from login_hook import run_hook
from mailraft.client import AsyncClient
from mailraft.gateway.auth import throttle
from mailraft.passwords import hashes as passwords

PASSWORD_HASH = passwords.hash_password(PASSWORD)


@pytest.fixture(autouse=True)
def no_failure_delay(monkeypatch):
    """Remove the delay after a failed login."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MAX_S", 0.0)


@pytest.fixture
async def store(node):
    """Yield a client of a single node on which alice has a password."""
    async with AsyncClient(node, insecure=True) as client:
        await client.set_password("alice", PASSWORD_HASH)
        yield client


@pytest.fixture
async def hook():
    """Yield a hook server that knows carol, who has no account yet."""
    async with run_hook() as server:
        yield server
