"""A store with three users of one domain."""

from __future__ import annotations

import pytest

from renamed_site import open_site
from sharing_steps import create_accounts


@pytest.fixture
async def client(tmp_path, monkeypatch):
    """Yield a client of a node on which ann, bob and cat have accounts in old.test."""
    async with open_site(tmp_path, monkeypatch) as site:
        await create_accounts(site.client, "ann@old.test", "bob@old.test", "cat@old.test")
        yield site.client
