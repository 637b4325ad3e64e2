"""Tests of the mailboxes that a delivery creates: the default ones, and those of `fileinto`."""

from __future__ import annotations

import asyncio

import pytest

from filtered_mail import DELIVERED, User, make_message, run_filtering_gateway
from mailraft.client import AsyncClient, Consistency, errors
from mailraft.gateway.filtering.global_scripts import GlobalScripts, GlobalScriptSources
from mailraft.gateway.filtering.options import FilterOptions
from mailraft.gateway.mailboxes.defaults import create_default_mailboxes

pytestmark = pytest.mark.asyncio(loop_scope="module")

REQUIRE = 'require ["fileinto", "mailbox", "special-use"];'


@pytest.mark.parametrize(
    ("script", "extension", "field"),
    [
        ('fileinto "Junk";', "", "A: b"),
        ('fileinto :specialuse "\\\\Junk" "Other";', "", "A: b"),
        ('if mailboxexists "Trash" { fileinto "Junk"; }', "", "A: b"),
        ("", "+Junk", "A: b"),
        ("", "", "X-Spam: Yes"),
    ],
)
async def test_default_mailboxes_exist_before_the_first_login(
    shared_node: str, store: AsyncClient, script: str, extension: str, field: str
) -> None:
    """Every way of selecting Junk finds it in a new account, also in concurrent deliveries."""
    user = await User.create(store, script and REQUIRE + script)
    options = FilterOptions(global_scripts=GlobalScripts(GlobalScriptSources(spam_to_junk=True)))
    async with run_filtering_gateway(shared_node, options, default_mailboxes=True) as gateway:
        address = f"{user.name}{extension}@example.org"
        await asyncio.gather(*(gateway.send(make_message("", field), address) for _ in range(3)))
    assert await user.count_messages() == {"Junk": 3}


async def test_a_deleted_default_mailbox_stays_deleted(
    shared_node: str, store: AsyncClient
) -> None:
    """Neither another gateway nor the first login brings back a mailbox that the user deleted."""
    user = await User.create(store, REQUIRE + 'fileinto "Archive";')
    async with run_filtering_gateway(shared_node, default_mailboxes=True) as gateway:
        await gateway.send(make_message(), user.address)
    level = Consistency.LINEARIZABLE
    trash = await store.find_mailbox(user.name, "Trash", consistency=level)
    await store.delete_mailbox(user.name, trash.id)
    await user.save(REQUIRE + 'fileinto "Trash";')
    await create_default_mailboxes(store, user.name)
    async with run_filtering_gateway(shared_node, default_mailboxes=True) as gateway:
        await gateway.send(make_message(), user.address)
    assert await user.count_messages() == {"Archive": 1, "INBOX": 1}


async def test_mail_is_deferred_until_the_defaults_exist(
    shared_node: str, store: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A failure of the store does not make spam end up in the INBOX."""
    user, message = await User.create(store, REQUIRE + 'fileinto "Junk";'), make_message()

    async def fail(*_: object, **__: object) -> None:
        raise errors.PermissionDeniedError("no")

    async with run_filtering_gateway(shared_node, default_mailboxes=True) as gateway:
        with monkeypatch.context() as patch:
            patch.setattr(gateway.client, "for_incarnation", lambda *_: gateway.client)
            patch.setattr(gateway.client, "create_mailbox", fail)
            assert (await gateway.send(message, user.address))[0].startswith("451")
        assert await gateway.send(message, user.address) == [DELIVERED]
    assert await user.count_messages() == {"Junk": 1}


@pytest.mark.parametrize("subscribe", [False, True])
async def test_autocreate(shared_node: str, store: AsyncClient, subscribe: bool) -> None:
    """`fileinto` creates a missing mailbox, but a sender cannot do so with an address extension."""
    user = await User.create(store, REQUIRE + 'fileinto "Lists/Python"; keep;')
    options = FilterOptions(mailbox_autocreate=True, mailbox_autosubscribe=subscribe)
    async with run_filtering_gateway(shared_node, options) as gateway:
        await gateway.send(make_message(), f"{user.name}+chosen@example.org")
    assert await user.count_messages() == {"Lists/Python": 1, "INBOX": 1}
    assert (await store.find_mailbox(user.name, "Lists/Python")).subscribed == subscribe
