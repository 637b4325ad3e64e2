"""Tests of access rights in renames that are killed, or that compete with many others."""

from __future__ import annotations

import itertools

import pytest

from mailraft.accounts.renaming import domains, protocol
from mailraft.accounts.renaming.account import AccountRename
from mailraft.accounts.renaming.intents import read_account
from renamed_site import open_site, run_until_killed
from sharing_steps import create_accounts, create_group, list_visible, share

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(tmp_path, monkeypatch):
    """Yield a client of an empty node."""
    async with open_site(tmp_path, monkeypatch) as site:
        yield site.client


async def test_a_killed_rename_resumes_with_the_current_rights(client, monkeypatch):
    """After a kill at each write, one grant is revoked, and the others survive."""
    monkeypatch.setattr(protocol, "FREEZE_MS", 1)
    for writes in itertools.count():
        old, new, kept, revoked = (f"{each}{writes}" for each in ("old", "new", "kept", "revoked"))
        await create_accounts(client, old, kept, revoked)
        for owner, grantee in ((old, kept), (old, revoked), (kept, old)):
            await share(client, owner, grantee)
        is_finished = await run_until_killed(AccountRename(client, old, new).run(), writes)
        await share(client, old if await read_account(client, old) else new, revoked, "")
        assert await list_visible(client, revoked) == {}
        if await read_account(client, new):
            assert revoked not in [each.grantee.name for each in await client.list_rights(new)]
        await AccountRename(client, old, new).run()
        assert await list_visible(client, revoked) == {}
        assert await list_visible(client, kept) == {f"{new}/INBOX": "lr"}
        assert await list_visible(client, new) == {f"{kept}/INBOX": "lr"}
        if is_finished:
            break


async def test_all_members_of_a_group_are_renamed_at_once(client):
    """They compete for the group's account, and each also shares with a neighbour."""
    users = [f"u{number}@old.test" for number in range(40)]
    await create_accounts(client, "team@old.test", *users)
    await create_group(client, "staff@old.test", *users)
    await share(client, "team@old.test", "$staff")
    for owner, grantee in itertools.pairwise(users):
        await share(client, owner, grantee)
    await domains.rename_domain(client, "old.test", "new.test", drop_old_addresses=True)
    for owner, grantee in itertools.pairwise(each.replace("old", "new") for each in users):
        assert set(await list_visible(client, grantee)) == {"team@new.test/INBOX", f"{owner}/INBOX"}


async def test_a_merger_of_domains_removes_the_rights_of_anyone(client):
    """The users whom the new domain already has gain nothing."""
    await create_accounts(client, "ann@old.test", "eve@new.test")
    await share(client, "ann@old.test", "anyone")
    result = await domains.rename_domain(client, "old.test", "new.test")
    assert await client.list_rights("ann@new.test") == []
    assert "anyone" in result.notes[0]
