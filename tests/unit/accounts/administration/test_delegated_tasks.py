"""Groups, shares, reviews and restores stay within the authority and the rights of their caller."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from mailraft.accounts import search
from mailraft.accounts.administration import accounts, deleted_mail, groups, review, shares
from mailraft.accounts.administration.authority import NO_AUTHORITY
from mailraft.accounts.administration.context import AdminContext
from mailraft.accounts.administration.errors import (
    AuthorityLimitError,
    InvalidValueError,
    NotPermittedError,
    StateConflictError,
)
from mailraft.accounts.logins.web_documents import ADMIN_DOCUMENT
from mailraft.client import PutDocument, errors
from mailraft.client.calls import INBOX_ID
from web_samples import add_deleted_mail, make_message

ANN = "ann@mine.test"
BOB = "bob@mine.test"
EVE = "eve@other.test"
GROUP = "staff@mine.test"
TEAM = "info@mine.test"


@pytest.fixture
def operator(client, admin):
    """Return the context of an operator who may share between domains."""
    return AdminContext.for_operator(client, policy=admin.policy)


@pytest.fixture
async def ann(client):
    """Return the context of a user without any authority."""
    return AdminContext(client, NO_AUTHORITY, user=await client.get_account(ANN))


@pytest.mark.parametrize("owner", [BOB, EVE])
async def test_a_group_does_not_lead_into_a_protected_account(client, admin, operator, owner):
    """A new member would read the mail of an admin or of another domain."""
    await client.write_documents(BOB, [PutDocument(ADMIN_DOCUMENT, b"{}")])
    await groups.create_group(admin, GROUP)
    share = await shares.grant(operator, owner, f"group:{GROUP}", "full")
    with pytest.raises(NotPermittedError):
        await groups.add_members(admin, GROUP, [ANN])
    await shares.revoke(operator, owner, share.id)
    assert (await groups.add_members(admin, GROUP, [ANN])).members == [ANN]


async def test_other_domains_stay_hidden(client, admin, operator):
    """Their members, groups, aliases and shares can be neither seen nor changed."""
    group, _ = await groups.create_group(operator, GROUP, [ANN, EVE])
    await groups.create_group(operator, "board@other.test", [ANN])
    await client.set_alias("sales@other.test", [ANN])
    await shares.grant(operator, BOB, "group:board@other.test", "read")
    for change in (groups.add_members, groups.remove_members):
        with pytest.raises(InvalidValueError):
            await change(admin, GROUP, [EVE])
    await shares.grant(operator, EVE, f"group:{GROUP}", "read")
    assert await groups.list_members(admin, group) == ([ANN], 1)
    assert await groups.list_rights(admin, group) == []
    found = await review.review_account(admin, ANN)
    assert [each.owner for each in found.received.shares] == [BOB]
    assert "other.test" not in repr(found)


@pytest.mark.parametrize("is_indexed", [True, False])
async def test_groups_are_listed_in_pages(admin, operator, monkeypatch, is_indexed):
    """The result is the same if a node is too old to have an index of groups."""
    for name in ("a@mine.test", "b@mine.test", "c@other.test"):
        await groups.create_group(operator, name)
    await shares.grant(admin, ANN, "anyone", "read")
    if not is_indexed:
        refusal = errors.BadFieldError(fields={"kinds": "must contain"})
        monkeypatch.setattr(search, "search_accounts", AsyncMock(side_effect=refusal))
    first = await groups.list_groups(admin, limit=1)
    second = await groups.list_groups(admin, after=first.next_after)
    assert [*map(groups.get_name, first.items + second.items)] == ["a@mine.test", "b@mine.test"]
    assert (await groups.list_groups(admin, "group")).items == []
    monkeypatch.setattr(groups, "DELEGATED_GROUPS_MAX", 2)
    with pytest.raises(AuthorityLimitError):
        await groups.create_group(admin, GROUP)


@pytest.mark.parametrize("name", ["a @mine.test", "a@mine..test", "a\u200b@mine.test"])
async def test_a_mistyped_group_name_is_refused(operator, name):
    """Nobody could type such a name again to share a folder."""
    with pytest.raises(InvalidValueError):
        await groups.create_group(replace(operator, is_operator=False), name)


async def test_a_user_shares_only_own_mail_within_the_policy(ann):
    """Send-as and other accounts need an admin, and other domains need a setting."""
    share = await shares.grant(ann, ANN, BOB, "read")
    with pytest.raises(NotPermittedError):
        await shares.update_share(ann, ANN, share.id, send_as=True)
    with pytest.raises(NotPermittedError):
        await shares.grant(ann, ANN, "bare", "read", send_as=True)
    with pytest.raises(errors.AccountNotFoundError):
        await shares.hand_over(ann, ANN, BOB, send_as=True)
    with pytest.raises(errors.AccountNotFoundError):
        await shares.grant(ann, BOB, ANN, "read")
    with pytest.raises(InvalidValueError):
        await shares.grant(ann, ANN, EVE, "read")


async def test_a_member_restores_only_within_the_rights(client, operator, ann):
    """The mail of hidden, read-only and deleted mailboxes is neither listed nor restored."""
    await accounts.create_team(operator, TEAM, [])
    await shares.grant(operator, TEAM, ANN, "write", mailbox="INBOX")
    await shares.grant(operator, TEAM, ANN, "read", mailbox="Sent")
    forbidden = await add_deleted_mail(client, TEAM, ["Salaries"], "Board")
    for path in ("Sent", "Archive"):
        mailbox = await client.find_mailbox(TEAM, path)
        [stored] = await client.append(TEAM, [make_message("Private")], mailbox.id)
        await client.expunge_messages(TEAM, [stored.message_id])
        forbidden.append(stored.message_id)
    await add_deleted_mail(client, TEAM, ["Order"])
    mail = await deleted_mail.open_as_user(ann, TEAM)
    listed = await mail.list_recent("", 10)
    assert ([each.subject for each in listed.messages], listed.mailboxes) == (["Order"], [])
    assert (await mail.restore_messages(forbidden)).messages == 0
    [board] = await client.list_deleted_mailboxes(TEAM)
    with pytest.raises(NotPermittedError):
        await mail.restore_mailbox(board.mailbox.id, 10)
    assert await mail.restore_since(0, 10) == (1, 0, [])


async def test_deleted_mail_needs_an_enabled_team_and_a_membership(client, admin, operator, ann):
    """Neither a delegate nor an admin sees what a user has deleted."""
    await shares.hand_over(admin, BOB, ANN)
    await accounts.create_team(operator, "foreign@mine.test", [BOB])
    await accounts.create_team(operator, TEAM, [ANN])
    assert await deleted_mail.list_teams(ann) == [TEAM]
    await client.disable_account(TEAM)
    for name in (BOB, TEAM, "foreign@mine.test", "missing@mine.test"):
        with pytest.raises(errors.NotFoundError, match="you have no team mailbox"):
            await deleted_mail.open_as_user(ann, name)
    with pytest.raises(NotPermittedError):
        await deleted_mail.open_as_admin(admin, BOB)


async def test_the_mail_of_a_deleted_mailbox_stays_private(client, ann):
    """It goes neither to a shared INBOX nor to a shared mailbox that has taken over the name."""
    await shares.grant(ann, ANN, BOB, "read", mailbox="INBOX")
    first, second = await add_deleted_mail(client, ANN, ["Lease", "Loan"], "Contracts")
    mail = await deleted_mail.open_as_user(ann)
    assert await mail.restore_messages([first]) == (1, 1, [])
    await shares.grant(ann, ANN, BOB, "read", mailbox="Contracts")
    with pytest.raises(StateConflictError, match="shared folder Contracts"):
        await mail.restore_messages([second])
    assert (await client.find_mailbox(ANN, "Contracts")).total_messages == 1


@pytest.mark.parametrize("mailbox_id", [INBOX_ID, ""])
async def test_a_member_who_cannot_read_sees_no_deleted_mail(operator, ann, mailbox_id):
    """The right to file mail into a team mailbox does not reveal its senders and subjects."""
    await accounts.create_team(operator, TEAM, [])
    await shares.set_rights(operator, TEAM, ANN, "lik", mailbox_id=mailbox_id)
    with pytest.raises(errors.NotFoundError, match="you have no team mailbox"):
        await deleted_mail.open_as_user(ann, TEAM)
