"""Tests of the grants and revocations that include subfolders."""

from __future__ import annotations

import pytest

from mailraft.accounts.shares import grants
from mailraft.accounts.shares.errors import InvalidGrantError
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.accounts.shares.reports import list_given
from mailraft.client import errors
from mailraft.gateway.mailboxes import folders
from mailraft.wire import limits

ANN = "ann@old.test"


@pytest.fixture
async def acl(client):
    """Return the access list of ann, who has a tree of mailboxes and one with a similar name."""
    for path in ("Work/A/B", "Workshop"):
        await folders.create(client, ANN, path)
    account = await client.get_account(ANN)
    return grants.AccessList(client, ANN, account.incarnation, SharingPolicy())


async def list_rights(client):
    """Return the mailbox, the first letter of the grantee and the rights of each grant."""
    return [(each.mailbox, each.grantee[0], each.rights) for each in await list_given(client, ANN)]


async def test_only_the_subtree_and_the_grantee_change(client, acl):
    """Other mailboxes and other grantees keep their rights."""
    work = await client.find_mailbox(ANN, "Work")
    child = await client.find_mailbox(ANN, "Work/A")
    await acl.change(child.id, "bob", "lrsw")
    await acl.change(child.id, "cat", "l")
    await acl.grant_subtree(work.id, "bob", "lr")
    others = [("Work", "b", "lr"), ("Work/A", "c", "l")]
    subtree = [("Work/A", "b", "lr"), ("Work/A/B", "b", "lr")]
    assert await list_rights(client) == sorted(others + subtree)
    assert len(await acl.revoke_subtree(child.id, "bob")) == 2
    assert await list_rights(client) == others


@pytest.mark.parametrize("is_for_account", [False, True])
async def test_a_revocation_covers_a_concurrent_subfolder(client, acl, monkeypatch, is_for_account):
    """A subfolder that inherits the grant between two batches does not stay shared."""
    work = await client.find_mailbox(ANN, "Work")
    await acl.grant_subtree(work.id, "bob", "lr")
    pending = ["Work/A/B/Late"]

    async def create_subfolder(*_):
        if pending:
            await folders.create(client, ANN, pending.pop())

    monkeypatch.setattr(limits, "RIGHTS_CHANGES_MAX", 1)
    monkeypatch.setattr(grants, "revoke_in_copy", create_subfolder)
    revocation = acl.revoke("bob") if is_for_account else acl.revoke_subtree(work.id, "bob")
    assert len(await revocation) == 4
    assert not await list_rights(client)


async def test_a_revocation_that_cannot_catch_up_says_so(client, acl, monkeypatch):
    """It must not report success while a subfolder is still shared."""
    work = await client.find_mailbox(ANN, "Work")
    await acl.grant_subtree(work.id, "bob", "lr")
    monkeypatch.setattr(grants, "_SUBTREE_PASSES_MAX", 1)
    with pytest.raises(errors.OverloadedError, match="keep changing"):
        await acl.revoke_subtree(work.id, "bob")


async def test_a_revocation_without_effect_is_refused(client, acl):
    """Rights in the whole account cannot be revoked for a subtree."""
    await acl.change("", "bob", "lr")
    with pytest.raises(InvalidGrantError, match="whole account"):
        await acl.revoke_subtree((await client.find_mailbox(ANN, "Work")).id, "bob")
