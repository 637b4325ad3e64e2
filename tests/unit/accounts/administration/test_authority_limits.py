"""The limits of a domain admin hold under concurrent requests."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from mailraft.accounts.administration import accounts, aliases, locks
from mailraft.accounts.administration.accounts import CreatedAccount
from mailraft.accounts.administration.authority import AdminAuthority
from mailraft.accounts.administration.errors import AuthorityLimitError
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.client import errors


async def test_concurrent_requests_do_not_exceed_a_limit(admin):
    """A limit covers all domains together, counts teams, and is freed by a deletion."""
    domains = ("mine.test", "second.test")
    admin = replace(admin, authority=AdminAuthority(domains, max_accounts=3, max_aliases=1))
    results = await asyncio.gather(
        *(accounts.create_account(admin, f"user@{each}") for each in domains),
        *(accounts.create_team(admin, f"team@{each}", []) for each in domains),
        *(aliases.create_alias(admin, f"info@{each}", ["a@example.net"]) for each in domains),
        return_exceptions=True,
    )
    expected = {CreatedAccount: 1, aliases.SavedAlias: 1, AuthorityLimitError: 4}
    assert Counter(map(type, results)) == expected
    await accounts.delete_account(admin, "bob@mine.test")
    await accounts.create_account(admin, "next@mine.test")


async def test_a_largest_quota_also_excludes_an_unlimited_one(admin):
    """The largest quota is the default, and an existing larger one may stay."""
    admin = replace(admin, authority=AdminAuthority(("mine.test",), max_quota_bytes=1000))
    created = await accounts.create_account(admin, "new@mine.test", AccountLimits(max_messages=5))
    assert created.account.quota.max_bytes == 1000
    for quota in (AccountLimits(0), AccountLimits(1001)):
        with pytest.raises(AuthorityLimitError):
            await accounts.create_team(admin, "team@mine.test", [], quota)
        with pytest.raises(AuthorityLimitError):
            await accounts.update_account(admin, "new@mine.test", quota)
    kept = await accounts.update_account(admin, "ann@mine.test", AccountLimits(0), disabled=True)
    assert kept.disabled


async def test_a_lock_outlasts_a_write_whose_outcome_is_unknown(admin, monkeypatch):
    """The write may still commit, so the lock is held until its lease expires."""

    async def fail(key):
        async with locks.hold_locks(admin, key):
            raise errors.CommitUnknownError

    with pytest.raises(errors.CommitUnknownError):
        await fail("long")
    monkeypatch.setattr(locks, "LEASE_MS", 50)
    for _ in range(2):  # The second attempt gets the lock when the lease has expired.
        with pytest.raises(errors.CommitUnknownError):
            await fail("short")
    monkeypatch.setattr(locks, "WAIT_MAX_S", 0.05)
    with pytest.raises(errors.OverloadedError):
        await fail("long")
