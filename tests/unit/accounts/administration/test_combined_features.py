"""The rules hold where renames, alias domains, imports, shares and upgrades meet."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from mailraft.accounts import search
from mailraft.accounts.administration import accounts, aliases, domain_renames, domains, shares
from mailraft.accounts.administration.authority import NO_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import NotPermittedError, StateConflictError
from mailraft.accounts.administration.name_warnings import NewNameCheck
from mailraft.accounts.domains import cache
from mailraft.accounts.domains.table import AddressOverrides
from mailraft.accounts.renaming.account import rename_account
from mailraft.accounts.shares import teams
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.client import errors
from renamed_site import open_site
from stored_domains import fail_domain_reads


@pytest.fixture(autouse=True)
def uncached_domains(monkeypatch):
    """Let a change of a domain return at once, and give a read enough time under load."""
    monkeypatch.setattr(cache, "MAX_AGE_S", 0)
    monkeypatch.setattr(cache, "READ_DEADLINE_S", 60)


@pytest.fixture
async def old_client(tmp_path, monkeypatch):
    """Yield a client of a cluster whose upgrade has not been finalized."""
    async with open_site(tmp_path, monkeypatch, 5) as site:
        yield site.client


async def load_operator(client, configured=()):
    """Return the context of a command with the current domains."""
    table = await cache.read_domain_table(client, AddressOverrides(configured))
    return AdminContext.for_operator(client, policy=SharingPolicy.from_table(table))


async def test_a_target_in_an_alias_domain_does_not_pass_to_a_newcomer(client):
    """A list stays with its member when a user of another domain takes the former address."""
    operator = await load_operator(client)
    await domains.add_domain(operator, "mine.test")
    await domains.add_domain(operator, "alias.test", {"alias_of": "mine.test"})
    await rename_account(client, "ann@mine.test", "anna@mine.test")
    await client.set_alias("board@mine.test", ["ann@alias.test"])
    operator = await load_operator(client)
    await domain_renames.admit_renamed_account(operator, "eve@other.test", "ann@mine.test")
    (reached,) = await operator.create_resolver().find_destinations("board@mine.test")
    assert reached.account_id == "anna@mine.test"


async def test_an_alias_domain_stays_while_it_has_targets(client):
    """The mail of the list would otherwise leave the server, or go to another tenant."""
    operator = await load_operator(client, ["mine.test", "other.test"])
    await domains.add_domain(operator, "alias.test", {"alias_of": "mine.test"})
    await client.set_alias("board@mine.test", ["ann@Alias.test"])
    revoke = AsyncMock(return_value=[])
    with pytest.raises(StateConflictError, match="board@mine"):
        await domains.remove_domain(operator, "alias.test", revoke)
    with pytest.raises(StateConflictError, match="board@mine"):
        await domains.update_domain(operator, "alias.test", {"alias_of": "other.test"})
    await client.set_alias("board@mine.test", ["ann@mine.test"])
    await domains.remove_domain(operator, "alias.test", revoke)


async def test_an_outdated_source_does_not_take_a_former_address(client):
    """The mail for the old name still reaches the renamed account."""
    await rename_account(client, "bare", "renamed")
    operator = await load_operator(client)
    with pytest.raises(StateConflictError, match="was renamed to renamed"):
        await accounts.ensure_account(
            operator, "bare", NewNameCheck(client), keep_former_address=True
        )
    assert (await client.get_alias("bare")).targets == ["renamed"]


async def test_a_configured_alias_domain_warns_of_names_without_a_domain(client):
    """A name in the target domain takes precedence over them."""
    operator = await load_operator(client, ["home.test", "mine.test"])
    changed = await domains.update_domain(operator, "home.test", {"alias_of": "mine.test"})
    assert "NAME@home.test now goes to" in changed.warnings[0]


async def test_a_user_cannot_set_send_as(client, admin):
    """The grantee could send as the aliases that an admin has given to the user."""
    user = replace(admin, authority=NO_AUTHORITY, user=await client.get_account("ann@mine.test"))
    with pytest.raises(NotPermittedError):
        await shares.set_rights(user, "ann@mine.test", "bob@mine.test", "lr", send_as=True)


async def test_a_form_keeps_the_stored_spelling_of_a_target(admin):
    """The form shows the domain in Unicode, and sends that back."""
    name = "list@mine.test"
    created = await aliases.create_alias(admin, name, ["jo@xn--bcher-kva.test"])
    etag = aliases.compute_etag(created.alias)
    saved = await aliases.update_alias(admin, name, ["jo@bücher.test"], etag=etag)
    assert saved.alias.targets == created.alias.targets


async def test_the_aliases_of_an_account_need_one_search(client, admin, monkeypatch):
    """The page of an account does not search all shards again for each of its aliases."""
    for each in "abc":
        await client.set_alias(f"{each}@mine.test", ["ann@mine.test"])
    monkeypatch.setattr(search, "find_holders", AsyncMock(wraps=search.find_holders))
    assert len(await aliases.list_by_target(admin, "ann@mine.test")) == 3
    assert search.find_holders.await_count == 1


async def test_a_gateway_starts_without_the_domains_during_an_upgrade(old_client, monkeypatch):
    """No domain can be stored yet, so the mail of the other shards does not wait."""
    fail_domain_reads(old_client, monkeypatch)
    table = await cache.DomainCache(old_client, AddressOverrides(["mine.test"])).read()
    assert table.is_hosted("mine.test")


async def test_an_account_is_created_on_servers_without_documents(old_client, monkeypatch):
    """Such servers have no stored domains whose limits could apply."""
    missing = errors.UnimplementedError("unknown method")
    monkeypatch.setattr(old_client, "get_documents", AsyncMock(side_effect=missing))
    created = await accounts.create_account(await load_operator(old_client), "ann@mine.test")
    assert created.account.incarnation


async def test_the_released_functions_take_a_client(client, admin):
    """They apply the rules of domains, and only they can set attributes."""
    from mailraft.accounts import management  # noqa: PLC0415

    name = "ann@new.test"
    await domains.add_domain(await load_operator(client), "new.test", {"default_quota_bytes": 5})
    await management.create_account(client, name, attributes={"team": "sales"})
    before, after = await management.update_limits(client, name, management.AccountLimits(7))
    assert (before.quota.max_bytes, after.quota.max_bytes) == (5, 7)
    assert await management.set_disabled(client, name, disabled=True)
    (listed,) = await management.list_accounts(client, only_disabled=True)
    assert listed.attributes == {"team": "sales"}
    team = await teams.create_team(client, "info@mine.test", ["ann@mine.test"], SharingPolicy())
    assert team.members == ["ann@mine.test"]
    with pytest.raises(NotPermittedError):
        await accounts.create_account(admin, "new@mine.test", attributes={"team": "sales"})
