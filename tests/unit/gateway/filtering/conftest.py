"""Fixtures for the tests of a module that share one node."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from imap_gateway import run_single_node
from mailraft.client import AsyncClient


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """Yield the address of the node."""
    async with run_single_node(tmp_path_factory.mktemp("node")) as address:
        yield address


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def store(shared_node: str) -> AsyncIterator[AsyncClient]:
    """Yield a client of the node."""
    async with AsyncClient(shared_node, insecure=True) as client:
        yield client
