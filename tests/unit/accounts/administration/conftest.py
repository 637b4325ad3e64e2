"""A store with two domains, a user without a domain, and an admin of one of the domains."""

from __future__ import annotations

import pytest

from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.shares.policy import SharingPolicy
from renamed_site import open_site


@pytest.fixture
async def client(tmp_path, monkeypatch):
    """Yield a client without any restriction."""
    async with open_site(tmp_path, monkeypatch) as site:
        for each in ("ann@mine.test", "bob@mine.test", "eve@other.test", "bare"):
            await site.client.create_account(each)
        yield site.client


@pytest.fixture
def admin(client):
    """Return the context of an admin of mine.test, in which `bare` also has an address."""
    policy = SharingPolicy(["mine.test"], allow_other_domains=True)
    return AdminContext(client, AdminAuthority(("mine.test",)), policy=policy)
