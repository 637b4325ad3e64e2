"""Tests that an alias never delivers to a later account with the name of a deleted target."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from imap_gateway import run_single_node
from mailraft.accounts.addresses.resolver import AddressResolver
from mailraft.accounts.aliases import table as alias_table
from mailraft.accounts.aliases.references import AliasReferences
from mailraft.client import AsyncClient

DOMAINS = ["example.org"]
INFO = "info@example.org"


@pytest.fixture(params=[3, 4])
async def store(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[AsyncClient]:
    """Yield a client of a node with the accounts alice and bob, at feature levels 3 and 4."""
    async with (
        run_single_node(tmp_path, request.param) as node,
        AsyncClient(node, insecure=True) as client,
    ):
        for account in ("alice", "bob"):
            await client.create_account(account)
        yield client


async def recreate(store: AsyncClient, account: str = "alice") -> None:
    """Delete an account through the API, which leaves aliases unchanged, and create it again."""
    await store.delete_account(account)
    await store.create_account(account)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["alice", "Alice+lists@example.org"])
async def test_an_alias_of_a_deleted_account_is_unknown(store: AsyncClient, target: str) -> None:
    """An account that reuses a name does not inherit the old account's alias until that is set
    again.

    The alias gives it no mail, no login name and no sender address.
    """
    addresses = AddressResolver(store, DOMAINS)
    await store.set_alias(INFO, [target])
    await recreate(store)
    assert not await addresses.is_known(INFO)
    assert not await addresses.resolve(INFO)
    assert not await addresses.expand_alias(INFO)
    assert not await addresses.find_login_account(INFO)
    assert not await addresses.find_senders(INFO)
    await store.set_alias(INFO, [target])
    assert await addresses.find_login_account(INFO) == "alice"


@pytest.mark.slow
@pytest.mark.parametrize("external_count", [0, 100])
async def test_the_other_targets_remain(store: AsyncClient, external_count: int) -> None:
    """When one member of an alias is recreated, the other members remain, in short and long
    aliases.
    """
    others = ["bob@example.org", *(f"u{n}@example.com" for n in range(external_count))]
    await store.set_alias(INFO, ["alice@example.org", *others])
    await recreate(store)
    assert await AddressResolver(store, DOMAINS).expand_alias(INFO) == others


async def test_a_stale_alias_hides_no_other_name(store: AsyncClient) -> None:
    """A recreated account receives mail for its own address, but not through the old catch-all."""
    addresses = AddressResolver(store, DOMAINS)
    await store.set_alias("alice@example.org", ["alice"])
    await store.set_alias("@example.org", ["alice"])
    await recreate(store)
    assert await addresses.find_destinations("alice@example.org") == (("alice", ""),)
    assert not await addresses.is_known("anybody@example.org")


async def test_the_warning_about_a_stale_target_has_no_address(store, caplog):
    """The resolver does not know whether the log may contain addresses."""
    await store.set_alias(INFO, ["alice"])
    await recreate(store)
    assert await AddressResolver(store, DOMAINS).find_destinations(INFO) == ()
    assert "mailraft alias list" in caplog.text
    assert INFO not in caplog.text


async def test_an_alias_that_is_set_in_advance_serves_one_account(store: AsyncClient) -> None:
    """An alias target that does not exist yet refers only to the next account of that name."""
    addresses = AddressResolver(store, DOMAINS)
    await store.delete_account("alice")
    await alias_table.set_alias(store, INFO, ["alice"], force=True)
    await store.create_account("alice")
    assert await addresses.find_destinations(INFO) == (("alice", ""),)
    await recreate(store)
    assert await addresses.find_destinations(INFO) == ()


@pytest.mark.slow
async def test_forwarding_does_not_reach_a_later_account(store: AsyncClient) -> None:
    """An account's forwarding address does not reach a later account with the target's name."""
    addresses, dora = AddressResolver(store, DOMAINS), "dora@example.org"
    await store.create_account(dora)
    await alias_table.set_alias(store, dora, [dora, "alice"])
    assert await addresses.find_destinations(dora) == ((dora, ""), ("alice", ""))
    await recreate(store)
    assert await addresses.find_destinations(dora) == ((dora, ""),)


async def test_rewriting_an_alias_does_not_revive_a_stale_target(store: AsyncClient) -> None:
    """Renaming an account never reconnects an alias to a later account with a deleted member's
    name.
    """
    await store.set_alias(INFO, ["alice", "bob"])
    await recreate(store)
    references = await AliasReferences.load(store)
    # The old name becomes an alias, which the stale target must not reach.
    assert [each.targets for each in await references.plan_rename("alice", "alicia")] == [["bob"]]
    [change] = await references.plan_rename("bob", "robert")
    assert change.targets == ["robert"]
