"""A new account replaces the alias that a rename has left, and inherits nothing else."""

import pytest

from mailraft.accounts.administration.accounts import create_account, create_team
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.renaming.account import preview_account_rename, rename_account
from mailraft.accounts.renaming.protocol import AccountRename
from mailraft.accounts.shares.senders import list_delegated_senders
from mailraft.client import errors
from renamed_site import KilledError, open_site, run_with_writes
from sharing_steps import list_visible


@pytest.fixture
async def site(tmp_path, monkeypatch, request):
    """Yield a site with the account `orders`. A parameter sets the feature level."""
    async with open_site(tmp_path, monkeypatch, getattr(request, "param", None)) as site:
        await site.add("orders")
        site.operator = AdminContext.for_operator(site.client)
        yield site


@pytest.mark.parametrize("site", [5, 6], indirect=True)
async def test_lists_and_rights_stay_with_the_renamed_account(site):
    """The address receives mail at every step, and a list that still used it follows the rename."""
    client = site.client
    await create_team(site.operator, "team", ["orders"])
    await rename_account(client, "orders", "archive")
    await client.set_alias("list@old.test", ["orders+x@old.test"])

    async def send(_):
        await site.send("orders@old.test", "archive")
        await site.send("list@old.test", "archive")

    created = await run_with_writes(create_account(site.operator, "orders"), send)
    assert "replaces the alias orders" in created.warnings[0]
    await site.send("orders@old.test", "orders")
    await site.send("list@old.test", "archive")
    await site.verify()
    assert await list_visible(client, "orders") == {}
    assert await list_delegated_senders(client, "team") == {"archive"}


@pytest.mark.parametrize(("site", "is_created"), [(5, False), (6, True)], indirect=["site"])
async def test_a_target_that_only_gateways_take_for_local_is_not_inherited(site, is_created):
    """The store detaches it from the name. Below level 6, the creation is refused instead."""
    await site.add("bob")
    await rename_account(site.client, "orders", "archive")
    await site.client.set_alias("list", ["orders@third.test", "bob"])
    if is_created:
        await create_account(site.operator, "orders")
        await site.send("list@old.test", "bob")
        await site.verify()
    else:
        with pytest.raises(errors.AccountExistsError, match="may mean archive"):
            await create_account(site.operator, "orders")


async def test_an_alias_that_an_admin_has_changed_is_kept(site):
    """It is no longer the automatic one."""
    await site.add("bob")
    await rename_account(site.client, "orders", "archive")
    await site.client.set_alias("orders", ["bob"])
    with pytest.raises(errors.AccountExistsError):
        await create_account(site.operator, "orders")


async def test_the_name_stays_taken_until_the_rename_has_finished(site, monkeypatch):
    """The resumed rename needs the alias to move the rights."""

    def kill(*_, **__):
        raise KilledError

    monkeypatch.setattr(AccountRename, "_finish", kill)
    with pytest.raises(KilledError):
        await rename_account(site.client, "orders", "archive")
    with pytest.raises(errors.AccountExistsError, match="not finished"):
        await create_account(site.operator, "orders")


@pytest.mark.slow
async def test_a_rename_takes_the_name_of_an_account_that_was_renamed_twice(site):
    """Each account keeps its own lists."""
    client = site.client
    await site.add("next")
    await rename_account(client, "orders", "interim")
    await rename_account(client, "interim", "archive")
    await client.set_alias("first", ["orders"])
    await client.set_alias("second", ["next"])
    assert "replaces the alias" in (await preview_account_rename(client, "next", "orders")).notes[0]
    await rename_account(client, "next", "orders")
    await site.send("first@old.test", "archive")
    await site.send("second@old.test", "orders")
    await site.verify()
