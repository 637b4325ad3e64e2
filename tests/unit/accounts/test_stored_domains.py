"""The store of domains, and the table that each process keeps of them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from call_counts import count_calls
from imap_gateway import run_single_node
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.addresses.directory import DirectoryEntry
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.addresses.snapshot import SnapshotResolver
from mailraft.accounts.domains import cache
from mailraft.accounts.domains.cache import DomainCache, read_domain_table
from mailraft.accounts.domains.published import publish_settings
from mailraft.accounts.domains.records import (
    ACCOUNT,
    NAMES_PREFIX,
    POLICY_DOCUMENT,
    PREFIX,
    SETTINGS_DOCUMENT,
    DomainRecord,
)
from mailraft.accounts.domains.store import DomainAliasError, DomainStore
from mailraft.accounts.domains.table import AddressOverrides, DomainTable
from mailraft.client import AsyncClient, Consistency, PutDocument, errors
from mailraft.common.pacing import Pacer
from mailraft.v1 import document_pb2
from mailraft.wire.server import role_limits
from stored_domains import fail_domain_reads, store_domains
from waiting import wait_for_field


@pytest.fixture
async def client(tmp_path, monkeypatch):
    """Yield a client of a cluster that has the domain a.example."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    monkeypatch.setattr(cache, "READ_DEADLINE_S", 60)
    async with run_single_node(tmp_path) as address, AsyncClient(address, insecure=True) as client:
        await DomainStore(client).create(DomainRecord("a.example"))
        yield client


async def test_writes_are_conditional(client):
    """A write with an outdated etag changes nothing."""
    store = DomainStore(client)
    record = await store.get("A.example")
    changed = await store.update(replace(record, max_accounts=0))
    for write in (store.create, store.update, store.delete):
        with pytest.raises(errors.EtagMismatchError):
            await write(record)
    assert await store.get("a.example") == changed


async def test_domains_need_their_feature_level(tmp_path):
    """No domain is stored while a rollback is possible."""
    async with run_single_node(tmp_path, 5) as address, AsyncClient(address, insecure=True) as old:
        with pytest.raises(errors.FeatureNotEnabledError):
            await DomainStore(old).create(DomainRecord("a.example"))


async def test_alias_domains_form_no_chains(client):
    """The target of an alias domain exists, and is no alias itself."""
    store = DomainStore(client)
    await store.create(DomainRecord("b.example", alias_of="a.example"))
    other = await store.create(DomainRecord("c.example"))
    for target in ("b.example", "c.example", "missing.example"):
        with pytest.raises(DomainAliasError):
            await store.update(replace(other, alias_of=target))
    with pytest.raises(DomainAliasError, match="still has alias domains"):
        await store.update(replace(await store.get("a.example"), alias_of="c.example"))
    # A restore can bring back the pointer of a former alias domain.
    await client.write_documents(ACCOUNT, [PutDocument(f"{PREFIX}aliases/a.example/c.example")])
    assert await store.list_alias_domains("a.example") == ["b.example"]


async def test_a_new_alias_domain_stops_the_deletion_of_its_target(client, monkeypatch):
    """A deletion fails if an alias domain appears after its check."""

    async def add_alias_after_listing(name):
        await DomainStore(client).create(DomainRecord("b.example", alias_of=name))
        return []

    store = DomainStore(client)
    monkeypatch.setattr(store, "list_alias_domains", add_alias_after_listing)
    with pytest.raises(errors.EtagMismatchError):
        await store.delete(await store.get("a.example"))


async def test_no_cached_table_outlives_a_write(client, monkeypatch):
    """A read that follows an acknowledged write observes it."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0.4)
    domains = DomainCache(client)
    assert not (await domains.read()).is_hosted("b.example")
    await DomainStore(client).create(DomainRecord("b.example"))
    assert (await domains.read()).is_hosted("b.example")


async def test_a_change_does_not_reload_all_domains(client, monkeypatch):
    """A gateway reads only the changed records, and leaves the previous table intact."""
    store = DomainStore(client)
    domains = DomainCache(client, lists_changes=True)
    before = await domains.read()
    added = await store.create(DomainRecord("b.example"))
    await store.delete(before.get("a.example"))
    monkeypatch.setattr(client, "list_documents", Mock(side_effect=AssertionError))
    assert (await domains.read()).records == {"b.example": added}
    assert list(before.records) == ["a.example"]


async def test_one_replica_is_enough_to_load_the_domains(client, monkeypatch):
    """A process can start while the shard has no quorum."""
    fail_domain_reads(client, monkeypatch, [Consistency.LEASE])
    assert (await DomainCache(client).read()).is_hosted("a.example")


async def join_failing_refresh(client, monkeypatch, domains, get_account):
    """Read the table while an earlier refresh fails, and serve later reads with `get_account`."""
    is_last_attempt = asyncio.Event()
    may_fail = asyncio.Event()

    async def fail(_account_id, *, consistency, **_options):
        if consistency is Consistency.SESSION:
            is_last_attempt.set()
            await may_fail.wait()
        raise errors.UnavailableError("the shard is down")

    monkeypatch.setattr(client, "get_account", fail)
    earlier = asyncio.create_task(domains.read())
    await is_last_attempt.wait()
    monkeypatch.setattr(client, "get_account", get_account)
    asyncio.get_running_loop().call_soon(may_fail.set)
    try:
        return await domains.read()
    finally:
        domains.close()
        await asyncio.gather(earlier, return_exceptions=True)


async def test_a_failure_that_precedes_a_read_does_not_fail_it(client, monkeypatch):
    """A gateway that has started before the nodes serves the first call after their start."""
    domains = DomainCache(client)
    table = await join_failing_refresh(client, monkeypatch, domains, client.get_account)
    assert table.is_hosted("a.example")
    assert domains.failure is None


async def test_the_wait_for_a_second_refresh_is_bounded(client, monkeypatch):
    """A read reports the outage if the refresh that follows the failed one does not finish."""

    async def hang(*_arguments, **_options):
        await asyncio.Event().wait()

    monkeypatch.setattr(cache, "READ_DEADLINE_S", 0.05)
    with pytest.raises(errors.UnavailableError, match="the shard is down"):
        await join_failing_refresh(client, monkeypatch, DomainCache(client), hang)


async def test_stored_formats_and_a_damaged_record(client):
    """Unknown fields are ignored, and damage suspends only the affected domain."""
    contents = {
        f"{NAMES_PREFIX}b.example": b'{"name":"b.example","alias_of":"a.example","later":1}',
        f"{NAMES_PREFIX}c.example": b"[",
        POLICY_DOCUMENT: b'{"recipient_delimiter":"","share_across_domains":true}',
    }
    await client.write_documents(ACCOUNT, [PutDocument(*each) for each in contents.items()])
    table = await read_domain_table(client)
    assert table.get_alias_target("b.example") == "a.example"
    assert list(filter(table.is_suspended, table.records)) == ["c.example"]
    assert table.delimiter.characters == ""
    assert table.share_across_domains
    configured = await read_domain_table(client, AddressOverrides(share_across_domains=False))
    assert not configured.share_across_domains


async def test_only_commands_inherit_published_settings(client):
    """Publishing stores no domain, and does not affect other servers."""
    settings = AddressOverrides(("example.org",), RecipientDelimiter("-"), True)
    await publish_settings(client, settings)
    table = await read_domain_table(client)
    assert table.overrides == settings
    assert all(map(table.is_hosted, ["a.example", "example.org"]))
    assert table.get("example.org") is None
    assert (await DomainCache(client).read()).overrides == AddressOverrides()


def test_a_gateway_may_write_only_its_settings():
    """The web process manages domains, but gains no access to other accounts."""

    def build(name, account_id=ACCOUNT):
        return document_pb2.WriteDocumentsRequest(account_id=account_id, changes=[{"name": name}])

    role_limits.check_gateway_request(build(SETTINGS_DOCUMENT))
    role_limits.check_web_request(build(POLICY_DOCUMENT))
    with pytest.raises(errors.MethodNotAllowedError):
        role_limits.check_gateway_request(build(f"{NAMES_PREFIX}a.example"))
    with pytest.raises(errors.MethodNotAllowedError):
        role_limits.check_web_request(build(POLICY_DOCUMENT, "alice"))


async def look_up_everything(resolver):
    """Make the lookups of RCPT, of a sender check and of a login, for both kinds of names."""
    for address in ("alice+x@a.example", "anna@a.example"):
        assert await resolver.is_known(address)
        assert await resolver.resolve(address)
        assert await resolver.find_senders(address)
        assert await resolver.find_login_account(resolver.canonicalize(address) + "@a.example")
        assert not await resolver.expand_alias(address)
    assert not await resolver.resolve("nobody@example.com")


@pytest.mark.usefixtures("clock")
def test_the_work_of_a_lookup_is_independent_of_the_number_of_domains(monkeypatch):
    """Lookups call as many functions with 10,000 stored and configured domains as with one."""

    async def never_yield(_):
        pass

    monkeypatch.setattr(Pacer, "checkpoint", never_yield)

    def count_work(count):
        names = [*(f"d{number}.example" for number in range(count - 1)), "a.example"]
        records = {each: DomainRecord(each) for each in names}
        table = DomainTable(AddressOverrides(names), records=records)
        entries = [DirectoryEntry(each, True) for each in ("alice", "anna@a.example")]
        resolver = SnapshotResolver(None, entries, table)

        def run():
            assert not list(look_up_everything(resolver).__await__())

        # The first run fills caches, and any run can include finalizers of unrelated objects.
        return min(count_calls(run) for _ in range(5))

    assert count_work(10_000) == count_work(1)


@pytest.mark.slow
@pytest.mark.usefixtures("clock")
async def test_the_reads_of_a_lookup_are_independent_of_the_number_of_domains(client, monkeypatch):
    """Lookups read the store as often with 10,000 domains as with one."""
    await asyncio.gather(*map(client.create_account, ("alice", "anna@a.example")))
    await wait_for_field(lambda: client.look_up_name("alice"), "complete")
    read = Mock(wraps=client._read)
    monkeypatch.setattr(client, "_read", read)
    resolver = AddressResolver(client, DomainCache(client, AddressOverrides(["a.example"])))

    async def count_reads():
        await look_up_everything(resolver)
        read.reset_mock()
        await look_up_everything(resolver)
        return read.call_count

    with_one = await count_reads()
    await store_domains(client, 9_999)
    assert await count_reads() == with_one > 0
    assert len(resolver.table.records) == 10_000
