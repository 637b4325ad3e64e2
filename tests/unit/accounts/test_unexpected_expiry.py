"""Tests that neither a guessed role, a rename nor a restore lets mail expire."""

from __future__ import annotations

import asyncio
import imaplib
from itertools import product

import pytest

from cli_runner import run_line
from imap_gateway import PASSWORD, run_gateway, run_single_node
from mailraft.accounts.expiring_roles import can_expire, find_unusual_mailboxes
from mailraft.accounts.expiry import list_expiry, set_expiry
from mailraft.accounts.restored_expiry import withhold_expiry
from mailraft.client import AsyncClient, MailboxRole
from mailraft.gateway.mailboxes import folders
from mailraft.gateway.mailboxes.defaults import create_default_mailboxes
from mailraft.v1.mailbox_pb2 import Mailbox, Retention
from sharing_steps import create_accounts, share

TRASH = MailboxRole.TRASH
JUNK = MailboxRole.JUNK


@pytest.fixture
async def address(tmp_path):
    """Yield the address of a node."""
    async with run_single_node(tmp_path) as address:
        yield address


@pytest.fixture
async def client(address):
    """Yield a client of a node with the accounts anna and bob."""
    async with AsyncClient(address, insecure=True) as client:
        await create_accounts(client, "anna", "bob")
        yield client


async def list_expiring(client):
    """Return the paths of anna's mailboxes that expire once the cluster has ages."""
    return [
        each.path
        for each in await list_expiry(client, "anna")
        if each.own_ms or (each.own_ms is None and can_expire(each.mailbox.role))
    ]


async def rename_over_imap(address, user, old, new):
    """Rename a mailbox as a user."""

    def rename():
        with imaplib.IMAP4("127.0.0.1", port, timeout=60) as imap:
            imap.login(user, PASSWORD)
            assert imap.rename(old, new)[0] == "OK"

    async with run_gateway(address) as port:
        await asyncio.to_thread(rename)


async def test_the_first_login_exempts_a_guess(client):
    """An existing Junk wins against a fuller Spam, and a lone Papierkorb keeps its mail."""
    for name in ("Papierkorb", "Junk", "Spam"):
        created = await client.create_mailbox("anna", name)
    await client.append("anna", [b"Subject: a\r\n\r\n"], created.id)
    await create_default_mailboxes(client, "anna")
    assert (await client.get_mailbox("anna", TRASH)).name == "Papierkorb"
    assert await list_expiring(client) == ["Junk"]


async def test_only_a_requested_use_expires_under_another_name(client):
    """CREATE and Sieve's :create exempt a guess, and a requested use is listed for the operator."""
    assert (await folders.create(client, "anna", "Deleted")).role == TRASH
    await folders.create(client, "anna", "INBOX/Werbung", JUNK)
    await folders.create(client, "bob", "Junk")
    assert await list_expiring(client) == ["INBOX/Werbung"]
    assert await find_unusual_mailboxes(client, [TRASH, JUNK]) == [
        ("anna", "INBOX/Werbung", "Junk", 0)
    ]


@pytest.mark.parametrize(
    "actor", ["owner", "grantee", pytest.param("operator", marks=pytest.mark.slow)]
)
async def test_a_renamed_trash_keeps_its_mail(address, client, actor):
    """The renamed mailbox loses its own age and the cluster's, and a new Trash takes over."""
    await create_default_mailboxes(client, "anna")
    await set_expiry(client, "anna", TRASH, 86_400_000)
    if actor == "owner":
        await rename_over_imap(address, "anna", "Trash", "Archive/Recovered")
    elif actor == "grantee":
        for name in ("Trash", "Archive"):
            await share(client, "anna", "bob", "lrkx", name)
        await rename_over_imap(address, "bob", "Shared/anna/Trash", "Shared/anna/Archive/Recovered")
    else:
        line = f"mailbox rename anna Trash Archive/Recovered --server {address} --insecure"
        assert "does not expire" in (await asyncio.to_thread(run_line, line)).stderr
    assert await list_expiring(client) == ["Junk"]
    await folders.create(client, "anna", "Trash")
    assert await list_expiring(client) == ["Junk", "Trash"]


async def test_a_rename_to_a_common_name_starts_no_expiry(address, client):
    """A personal folder that becomes the Trash by its new name keeps its mail."""
    await create_default_mailboxes(client, "anna")
    await client.delete_mailbox("anna", TRASH)
    await client.create_mailbox("anna", "Customers")
    await rename_over_imap(address, "anna", "Customers", "Deleted")
    assert (await client.get_mailbox("anna", TRASH)).name == "Deleted"
    assert await list_expiring(client) == ["Junk"]


@pytest.mark.parametrize("defaults", [{}, {TRASH: 30, JUNK: 14}])
def test_a_restore_leaves_the_more_lenient_rule(defaults):
    """For any roles and rules, the later expiry applies, and each withheld one has a note."""

    def get_limits(mailbox):
        rule = mailbox.retention
        default = 0 if rule.ignore_default else defaults.get(mailbox.role)
        return rule.expunge_after_ms or default or float("inf"), rule.max_messages or float("inf")

    rules = [Retention(), Retention(ignore_default=True), Retention(max_messages=5)]
    rules += [Retention(expunge_after_ms=each) for each in (7, 90)]
    states = [Mailbox(role=role, retention=rule) for role in (0, TRASH, JUNK) for rule in rules]
    for saved, current in product(states, states):
        restored = Mailbox(role=saved.role, retention=saved.retention)
        notes = withhold_expiry(restored, current, defaults)
        assert get_limits(restored) == tuple(
            map(max, get_limits(saved), get_limits(current), strict=True)
        )
        assert bool(notes) == (get_limits(restored) != get_limits(saved))
        assert restored.retention.ignore_default >= current.retention.ignore_default
