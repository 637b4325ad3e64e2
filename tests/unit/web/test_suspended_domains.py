"""The effect of a domain's suspension on the pages of its users."""

from __future__ import annotations

import pytest

from mailraft.accounts.domains import cache
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from web_site import PASSWORD, run_web_site


@pytest.mark.slow
async def test_a_suspension_ends_sessions_and_refuses_logins(tmp_path, monkeypatch):
    """An alias in another domain does not let the user in either."""
    monkeypatch.setattr(cache, "READ_DEADLINE_S", 60)
    async with run_web_site(tmp_path) as site:
        user = await site.log_in("anna@tenant.example")
        await site.store.set_alias("anna@other.example", ["anna@tenant.example"])
        record = await DomainStore(site.store).create(
            DomainRecord("tenant.example", suspended=True)
        )
        assert (await user.get("/account/forwarding")).status == 303
        assert (
            await user.post("/login", name="anna@other.example", password=PASSWORD)
        ).status != 303
        await DomainStore(site.store).delete(record)
        assert (
            await user.post("/login", name="anna@other.example", password=PASSWORD)
        ).status == 303
