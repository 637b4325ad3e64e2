"""Fixtures for the tests of sessions: one node with the accounts alice and bob."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.client import AsyncClient
from mailraft.gateway.auth import throttle
from managesieve_client import PASSWORD_HASH


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Yield the address of a node. Rejected logins are not delayed."""
    monkeypatch.setattr(throttle, "FAILURE_DELAY_MIN_S", 0)
    async with run_single_node(tmp_path) as address:
        yield address


@pytest.fixture
async def admin(node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of the node, after creating alice and bob with the same password."""
    async with AsyncClient(node, insecure=True) as client:
        for name in ("alice", "bob"):
            await client.create_account(name)
            await client.set_password(name, PASSWORD_HASH)
        yield client
