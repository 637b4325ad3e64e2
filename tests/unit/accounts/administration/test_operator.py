"""Tests the locks and the warnings of an operator, and the state of a disabled team mailbox."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from mailraft.accounts.addresses import similar_names
from mailraft.accounts.addresses.delimiter import RecipientDelimiter
from mailraft.accounts.administration import accounts, locks, name_warnings
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.quotas import AccountLimits
from mailraft.accounts.aliases import alias_file
from mailraft.accounts.aliases.importing import AliasImport
from mailraft.accounts.shares.senders import list_delegated_senders
from mailraft.client import errors
from renamed_site import run_with_writes
from sharing_steps import list_visible, open_shares, share

ANN = "ann@mine.test"
BOB = "bob@mine.test"
TEAM = "team@mine.test"


@pytest.mark.parametrize("error", [errors.UnavailableError, errors.AccountNotAllowedError])
async def test_an_operator_does_not_depend_on_the_locks(client, monkeypatch, error):
    """A creation needs no lock, and other work proceeds with a warning."""
    warnings = []
    operator = AdminContext.for_operator(client, warn=warnings.append)
    monkeypatch.setattr(type(client), "write_documents", AsyncMock(side_effect=error("no locks")))
    await accounts.create_account(operator, "new@mine.test")
    assert not warnings
    async with locks.hold_locks(operator, "key"):
        assert "no locks" in warnings[0]


async def test_only_one_update_with_the_same_etag_succeeds(admin, client):
    """This also holds for disabling an account, whose call has no etag."""
    etag = (await client.get_account(ANN)).etag
    results = await asyncio.gather(
        accounts.update_account(admin, ANN, AccountLimits(1000), etag=etag),
        accounts.update_account(admin, ANN, disabled=True, etag=etag),
        return_exceptions=True,
    )
    assert sorted(type(each).__name__ for each in results) == ["Account", "EtagMismatchError"]


async def test_a_search_skips_to_all_similar_names(client, monkeypatch):
    """Other names before and between the spellings of a user do not hide any of them."""
    monkeypatch.setattr(similar_names, "_PAGE_SIZE", 2)
    similar = ["JO", "jo+x", "Jo@a.test", "jo@b.test", "jo_y@a.test"]
    for name in (*similar, "ajo", "jo#1", "jo#2", "jo1", "jo2", "jo3", "jo4", "jo^", "joe"):
        await client.set_alias(name, [ANN])
    delimiter = RecipientDelimiter("+_")
    assert await similar_names.find_similar_names(client, "jo", delimiter) == similar
    similar.remove("jo@b.test")
    assert await similar_names.find_similar_names(client, "Jo+z@A.test", delimiter) == similar


async def test_a_listing_keeps_the_names_that_were_checked_before(client, monkeypatch):
    """The dry run of a long import compares its names with each other and with the stored ones."""
    monkeypatch.setattr(name_warnings, "SEARCHED_NAMES_MAX", 1)
    check = name_warnings.NewNameCheck(client)
    assert await check.check_account("new") == []
    for user in ("new", "bare"):
        [warning] = await check.check_account(f"{user}@mine.test")
        assert f"hides the account {user}:" in warning


async def test_a_disabled_team_is_closed_to_its_members(admin, client):
    """They cannot read, write or send until it is enabled. A disabled user's shares stay valid."""
    await accounts.create_team(admin, TEAM, [ANN])
    await share(client, BOB, ANN)
    before = await list_visible(client, ANN)
    member = client.for_principal(await (await open_shares(client, ANN)).get_principal())
    for name in (TEAM, BOB):
        await accounts.update_account(admin, name, disabled=True)
    assert list(await list_visible(client, ANN)) == [f"{BOB}/INBOX"]
    assert not await list_delegated_senders(client, TEAM)
    with pytest.raises(errors.RightsMissingError):
        await member.create_mailbox(TEAM, "Work")
    await accounts.update_account(admin, TEAM, disabled=False)
    assert await list_visible(client, ANN) == before
    assert await list_delegated_senders(client, TEAM) == {ANN}


async def test_an_import_drops_a_target_that_is_deleted_after_the_check(client):
    """The next owner of the name must not receive the mail of the list."""

    async def delete(number):
        if number == 0:
            await client.delete_account(BOB)

    lines = alias_file.parse(f"list@mine.test {ANN}, {BOB}, a@example.net".encode())
    await run_with_writes(AliasImport(AdminContext.for_operator(client)).run(lines, Mock()), delete)
    assert (await client.get_alias("list@mine.test")).targets == [ANN, "a@example.net"]
