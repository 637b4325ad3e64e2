"""Forwarding without a copy changes where mail goes, but loses no mail and changes no login."""

from __future__ import annotations

from dataclasses import replace

import pytest

from mailraft.accounts.administration import accounts
from mailraft.accounts.administration.authority import NO_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import InvalidValueError
from mailraft.accounts.administration.forwarding import get_forwarding, set_forwarding
from mailraft.accounts.aliases import alias_file, table
from mailraft.accounts.aliases.exporting import export_aliases
from mailraft.accounts.aliases.importing import AliasImport
from mailraft.accounts.renaming.account import rename_account
from mailraft.common.progress import show_progress

ANN, BOB, EVE, AWAY = "ann@mine.test", "bob@mine.test", "eve@other.test", "ann@example.net"


async def route(admin, address):
    """Return the accounts and external addresses that get a message through Postfix and LMTP."""
    resolver, reached = admin.create_resolver(), []
    for each in await resolver.expand_alias(address) or [address]:
        reached += [found.account_id for found in await resolver.resolve(each)] or [each]
    return sorted(reached)


async def test_each_recipient_gets_one_copy(admin):
    """Local and external targets work with and without a copy, and the login stays the user's."""
    resolver = admin.create_resolver()
    for targets in ([AWAY], [BOB], [AWAY, BOB]):
        for keep_copy in (True, False):
            await set_forwarding(admin, ANN, targets, keep_copy=keep_copy)
            assert await get_forwarding(admin, ANN) == (tuple(targets), keep_copy)
            assert await route(admin, ANN) == sorted(targets + [ANN] * keep_copy)
            assert await resolver.find_login_account(ANN) == ANN
            assert ANN in await resolver.find_senders(ANN)
    assert await table.list_aliases(admin.client) == [(ANN, [AWAY, BOB])]
    await table.set_alias(admin.client, ANN, [ANN, AWAY])
    assert await route(admin, ANN) == [AWAY, ANN]


async def test_mail_is_stored_if_it_cannot_be_forwarded(admin, client):
    """A late change, a loop and a deleted target all leave the message in an account."""
    resolver = admin.create_resolver()
    await set_forwarding(admin, ANN, [AWAY], keep_copy=False)
    assert await resolver.find_destinations(ANN) == ((ANN, ""),)  # Postfix has queued it earlier.
    await set_forwarding(admin, ANN, [BOB], keep_copy=False)
    await set_forwarding(admin, BOB, [ANN], keep_copy=False)
    await client.set_alias("list@mine.test", [ANN, EVE])
    assert await resolver.find_destinations("list@mine.test") == ((ANN, ""), (EVE, ""))
    await accounts.delete_account(admin, BOB)
    assert await get_forwarding(admin, ANN) == ((), True)
    assert await route(admin, ANN) == [ANN]


@pytest.mark.slow
async def test_a_rename_preserves_forwarding_without_a_copy(admin, client):
    """That holds for the rename of the account and for that of its target."""
    await set_forwarding(admin, ANN, [BOB], keep_copy=False)
    await rename_account(client, ANN, "anna@mine.test", operator=client)
    await rename_account(client, BOB, "rob@mine.test", operator=client)
    assert await get_forwarding(admin, "anna@mine.test") == (("rob@mine.test",), False)
    assert await route(admin, ANN) == ["rob@mine.test"]
    assert await admin.create_resolver().find_login_account(ANN) == "anna@mine.test"


async def test_a_user_does_not_replace_the_alias_of_an_admin(admin, client):
    """The alias and the forwarding both apply, and the user is told about the alias."""
    user = replace(admin, authority=NO_AUTHORITY, user=await client.get_account("bare"))
    for target in ("Bare@mine.test", "@example.net", "bob", "a@b, c@d", "a@b\nc@d"):
        with pytest.raises(InvalidValueError):
            await set_forwarding(user, "bare", [target])
    await client.set_alias("bare@mine.test", ["bare@mine.test", BOB])
    (warning,) = await set_forwarding(user, "bare", [AWAY], keep_copy=False)
    assert "an admin has set an alias" in warning
    assert await route(admin, "bare@mine.test") == [AWAY, BOB]
    await set_forwarding(user, "bare", [])
    assert await route(admin, "bare@mine.test") == ["bare", BOB]


async def test_a_target_cannot_send_as_the_user(admin, client):
    """Only the operator's `alias set` lets a target use the addresses that lead to it."""
    resolver = admin.create_resolver()
    await client.set_alias("board@mine.test", [ANN])
    await set_forwarding(admin, ANN, [EVE, BOB])
    await accounts.delete_account(admin, BOB)  # This rewrites the forwarding addresses.
    assert await resolver.find_senders(ANN) == [ANN]
    assert await resolver.find_senders("board@mine.test") == [ANN]
    await table.set_alias(client, ANN, [ANN, EVE])
    assert await resolver.find_senders(ANN) == [ANN, EVE]


@pytest.mark.parametrize("keep_copy", [True, False])
async def test_a_member_cannot_stop_the_mail_of_a_list(admin, client, keep_copy):
    """A list still delivers after one of its members has started to forward to it."""
    await client.set_alias("list@mine.test", [ANN, BOB])
    await table.set_alias(client, EVE, [EVE, "list@mine.test"])
    await set_forwarding(admin, ANN, ["list@mine.test"], keep_copy=keep_copy)
    assert await route(admin, EVE) == [ANN, BOB, EVE]
    assert await admin.create_resolver().find_destinations("list@mine.test") == (
        (ANN, ""),
        (BOB, ""),
    )


async def test_a_copy_is_kept_if_a_local_target_is_missing(admin, client):
    """The deletion of an alias does not remove it from the forwarding addresses of accounts."""
    await client.set_alias("desk@mine.test", [BOB])
    await set_forwarding(admin, ANN, ["desk@mine.test"], keep_copy=False)
    await table.delete_alias(client, "desk@mine.test")
    assert ANN in await route(admin, ANN)


async def test_alias_commands_report_forwarding_without_a_copy(admin, client):
    """An exported table keeps a copy, and its import leaves the user's choice unchanged."""
    await set_forwarding(admin, ANN, [AWAY], keep_copy=False)
    exported = await export_aliases(client)
    assert exported.lines == [f"{ANN}\t{ANN}, {AWAY}"]
    assert "keeps a copy" in str(exported.notices)
    with show_progress("imported", 0) as bar:
        report = await AliasImport(AdminContext.for_operator(client)).run(
            alias_file.parse(exported.lines[0].encode()), bar
        )
    assert "keeps no copy" in str(report.notices)
    assert await route(admin, ANN) == [AWAY]
    assert await table.delete_alias(client, ANN) == (ANN, [AWAY])
    assert await route(admin, ANN) == [ANN]


async def test_an_exported_table_has_no_internal_accounts(client):
    """The account of the web process needs no exemption from a catch-all."""
    await client.delete_account("bare")
    await client.create_account("$web")
    await client.set_alias("@mine.test", [ANN])
    assert not (await export_aliases(client)).omitted
    assert "$web" not in str((await export_aliases(client, ["mine.test"])).lines)
