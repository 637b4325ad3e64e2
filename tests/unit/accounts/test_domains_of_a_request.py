"""A request confirms the table of domains once, and still sees every earlier change.

In these tests the table expires at once, as it does if a read takes longer than its lifetime.
"""

from __future__ import annotations

import asyncio

import pytest

from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.restore_gate import RestoreGate, RestoreInProgressError
from mailraft.accounts.domains import cache
from mailraft.accounts.domains.cache import DomainCache, as_one_request
from mailraft.accounts.domains.records import DomainRecord
from mailraft.accounts.domains.store import DomainStore
from mailraft.client import errors
from site_builder import InProcessSite
from stored_domains import fail_domain_reads

ANNA = "anna@a.example"


@pytest.fixture
async def client(tmp_path, monkeypatch):
    """Yield a client of a cluster that has the domain a.example."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    monkeypatch.setattr(cache, "READ_DEADLINE_S", 60)
    monkeypatch.setattr(cache, "REQUEST_MAX_AGE_S", 3_600)
    async with InProcessSite(tmp_path) as site:
        client = site.connect()
        await DomainStore(client).create(DomainRecord("a.example"))
        yield client


async def add_domain(client):
    """Store the domain b.example."""
    await DomainStore(client).create(DomainRecord("b.example"))


async def sees_new_domain(domains, **options):
    """Return whether a read of the table shows b.example."""
    return (await domains.read(**options)).is_hosted("b.example")


async def test_a_request_sees_the_changes_that_precede_it(client):
    """The table of an earlier request is not reused."""
    domains = DomainCache(client)
    with as_one_request():
        assert not await sees_new_domain(domains)
    await add_domain(client)
    with as_one_request():
        assert await sees_new_domain(domains)


async def test_a_request_reads_the_table_once(client):
    """A concurrent change is seen neither by a nested block, nor until a read insists on it."""
    domains = DomainCache(client)
    with as_one_request():
        await domains.read()
        await add_domain(client)
        with as_one_request():
            assert not await sees_new_domain(domains)
        assert not await sees_new_domain(domains)
        assert await sees_new_domain(domains, as_of_request=False)


async def test_a_long_request_reads_the_table_again(client, monkeypatch):
    """An attempt that has waited for an outage does not act on the domains from before it."""
    monkeypatch.setattr(cache, "REQUEST_MAX_AGE_S", 0)
    domains = DomainCache(client)
    with as_one_request():
        await domains.read()
        await add_domain(client)
        assert await sees_new_domain(domains)


async def test_a_task_that_outlives_its_request_sees_later_changes(client):
    """A task inherits the context of its request, but not its start time."""
    domains = DomainCache(client)
    is_added = asyncio.Event()

    async def read_later():
        await is_added.wait()
        return await sees_new_domain(domains)

    with as_one_request():
        await domains.read()
        task = asyncio.create_task(read_later())
    await add_domain(client)
    is_added.set()
    assert await task


async def test_a_discarded_table_is_not_used(client, monkeypatch):
    """After a restore, even a running request fails instead of using the earlier domains."""
    domains = DomainCache(client)
    with as_one_request():
        await domains.read()
        domains.discard()
        fail_domain_reads(client, monkeypatch)
        with pytest.raises(errors.UnavailableError):
            await domains.read()


async def test_a_restore_that_begins_during_a_request_defers_its_mail(client):
    """An account that such a restore has brought may still lack its aliases and its script."""
    await client.create_account(ANNA)
    domains = DomainCache(client)
    resolver = AddressResolver(client, domains, gate=RestoreGate(client, domains))
    with as_one_request():
        assert (await resolver.find_route(ANNA)).account_ids == {ANNA}
        await DomainStore(client).mark_restore()
        with pytest.raises(RestoreInProgressError):
            await resolver.find_route(ANNA)
