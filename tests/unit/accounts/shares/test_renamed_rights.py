"""Tests that rights follow renames, and that no rename undoes a revocation."""

from __future__ import annotations

from contextlib import suppress

import pytest

from mailraft.accounts.renaming import domains, rights
from mailraft.accounts.renaming.account import AccountRename
from mailraft.accounts.shares.senders import list_delegated_senders
from mailraft.wire import errors
from renamed_site import KilledError, run_intercepted
from sharing_steps import create_group, list_visible, open_acl, open_shares, share

ANN, BOB, CAT = "ann@old.test", "bob@old.test", "cat@old.test"


async def test_a_renamed_owner_keeps_its_grants(client):
    """A private child stays private, subscriptions stay, and `anyone` stays in its domain."""
    await client.delete_mailbox(ANN, (await client.create_mailbox(ANN, "Gap")).id)
    parent = await client.create_mailbox(ANN, "Work")
    await client.create_mailbox(ANN, "Private", parent_id=parent.id)
    await share(client, ANN, "bob", path="Work")
    await share(client, ANN, "anyone")
    session = await open_shares(client, BOB)
    await session.set_subscribed(await session.find_owner(ANN), "Work", False)
    await client.create_account("eve@new.test")
    rename = AccountRename(client, ANN, "amy@new.test")
    await rename.run()
    assert await list_visible(client, BOB) == {"amy@new.test/Work": "lr"}
    assert not (await session.find_owner("amy@new.test")).is_subscribed("Work")
    assert await list_visible(client, "eve@new.test") == {}
    assert "anyone" in rename.notes[0]


@pytest.mark.slow
async def test_a_domain_rename_moves_owners_grantees_and_groups(client, monkeypatch):
    """They are renamed concurrently, and each of the users shares with another."""
    monkeypatch.setattr(domains, "DOMAIN_INTENT_MAX_AGE_S", 0)
    await create_group(client, "sales@old.test", "bob", "cat")
    await share(client, ANN, "$sales", path="", send_as=True)
    await share(client, BOB, "ann", "lrs")
    await share(client, CAT, "anyone", "l")
    await domains.rename_domain(client, "old.test", "new.test", drop_old_addresses=True)
    public = {"cat@new.test/INBOX": "l"}
    assert await list_visible(client, "ann@new.test") == {"bob@new.test/INBOX": "lrs"} | public
    assert await list_visible(client, "bob@new.test") == {"ann@new.test/INBOX": "lr"} | public
    assert await list_delegated_senders(client, "ann@new.test") == {"bob@new.test", "cat@new.test"}


@pytest.mark.parametrize(("renamed", "frozen"), [(ANN, BOB), (BOB, ANN)])
async def test_a_rename_waits_for_a_frozen_owner_or_grantee(client, monkeypatch, renamed, frozen):
    """In a domain rename, the other side of a grant is often in its own last round."""
    monkeypatch.setattr(rights, "FROZEN_POLL_S", 0)
    await share(client, ANN, "bob")
    await client.update_account(frozen, freeze_ms=60_000)
    writes = []

    async def thaw_before_the_third_write(request):
        if hasattr(request, "write_options") and getattr(request, "account_id", "") == frozen:
            writes.append(request)
            if len(writes) == 3:
                await client.update_account(frozen, freeze_ms=0)

    rename = AccountRename(client, renamed, "new@old.test")
    await run_intercepted(rename.run(keep_old_address=False), thaw_before_the_third_write)
    owner, grantee = ("new@old.test" if each == renamed else each for each in (ANN, BOB))
    assert await list_visible(client, grantee) == {f"{owner}/INBOX": "lr"}


async def test_the_wait_for_a_frozen_grantee_is_bounded(client, monkeypatch):
    """The rename names the cause, and a later run completes it."""
    monkeypatch.setattr(rights, "FROZEN_WAIT_MAX_S", 0)
    await share(client, ANN, "bob")
    await client.update_account(BOB, freeze_ms=60_000)
    with pytest.raises(errors.OverloadedError, match="frozen"):
        await AccountRename(client, ANN, "amy@old.test").run()
    await client.update_account(BOB, freeze_ms=0)
    await AccountRename(client, ANN, "amy@old.test").run(keep_old_address=False)
    assert await list_visible(client, BOB) == {"amy@old.test/INBOX": "lr"}


async def test_a_revocation_wins_against_the_renewal_of_a_grant(client):
    """The grant is revoked under the new name, after the rename has read it."""
    await share(client, ANN, "bob")

    async def revoke(request):
        if type(request).__name__ == "SetRightsRequest":
            assert await (await open_acl(client, ANN)).revoke("rob")

    await run_intercepted(AccountRename(client, BOB, "rob@old.test").run(), revoke)
    assert await client.list_rights(ANN) == []


async def test_an_owner_completes_the_interrupted_rename_of_its_grantee(client):
    """The grantee could not find an owner whose old address is dropped."""
    await share(client, ANN, "bob")

    async def kill(request):
        if type(request).__name__ == "SetRightsRequest":
            raise KilledError

    with pytest.raises(KilledError):
        await run_intercepted(AccountRename(client, BOB, "rob@old.test").run(), kill)
    await AccountRename(client, ANN, "amy@old.test").run(keep_old_address=False)
    await AccountRename(client, BOB, "rob@old.test").run()
    assert await list_visible(client, "rob@old.test") == {"amy@old.test/INBOX": "lr"}


async def test_a_repeated_copy_updates_changed_rights(client):
    """Rights that were reduced between two attempts of a rename are also reduced in the copy."""
    await share(client, ANN, "bob", "lr", path="")
    await share(client, CAT, "bob", "lrs", path="")
    source, copy = [await client.get_account(each) for each in (ANN, CAT)]
    outdated = client.session.state_of(CAT)
    await client.update_account(CAT, max_messages=9)
    with pytest.raises(errors.StateMismatchError):
        await rights.copy_grants(client, source, copy, {}, outdated, moves_anyone=False)
    await rights.copy_grants(client, source, copy, {}, "", moves_anyone=False)
    assert [each.rights for each in await client.list_rights(CAT)] == ["lr"]


@pytest.mark.parametrize(
    ("path", "letters", "options", "remaining"),
    [
        ("", "", {}, [("lrsw", False)]),
        ("", "", {"mode": "-", "send_as": True}, [("l", False), ("lrsw", False)]),
        ("", "l", {"mode": "-"}, [("", True), ("lrsw", False)]),
        ("", "", {"send_as": True}, [("", True), ("lrsw", False)]),
        ("Work", "lri", {}, [("l", True), ("lr", False)]),
        ("Work", "s", {"mode": "-"}, [("l", True), ("lrw", False)]),
        ("Work", "i", {"mode": "+"}, [("l", True), ("lrsw", False)]),
    ],
)
async def test_a_revocation_reaches_an_unfinished_copy(client, path, letters, options, remaining):
    """The copy loses what the owner has removed, including send-as, and gains nothing."""
    await client.delete_mailbox(ANN, (await client.create_mailbox(ANN, "Gap")).id)
    await client.create_mailbox(ANN, "Work")
    await share(client, ANN, "bob", "lrsw", path="Work")
    await share(client, ANN, "bob", "l", path="", send_as=True)

    async def kill_when_copied(_request):
        with suppress(errors.AccountNotFoundError):
            if await client.list_rights("amy@old.test"):
                raise KilledError

    with pytest.raises(KilledError):
        await run_intercepted(AccountRename(client, ANN, "amy@old.test").run(), kill_when_copied)
    await client.update_account(ANN, freeze_ms=0)
    await share(client, ANN, "bob", letters, path=path, **options)
    copied = await client.list_rights("amy@old.test")
    assert sorted((each.rights, each.send_as) for each in copied) == remaining
