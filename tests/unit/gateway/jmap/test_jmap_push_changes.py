"""A push reports new shares at once, and reports only new mail as EmailDelivery."""

from __future__ import annotations

import pytest

from jmap_site import make_message, read_event
from mailraft.accounts.shares.groups import add_members, create_group
from mailraft.accounts.shares.policy import SharingPolicy
from mailraft.gateway.jmap.push import streams

pytestmark = pytest.mark.asyncio(loop_scope="module")
EVENTS = "/jmap/events?types=Email,EmailDelivery"


@pytest.fixture(autouse=True)
def disable_periodic_checks(monkeypatch):
    """Leave it to the watches to find a change."""
    monkeypatch.setattr(streams, "CHECK_INTERVAL_S", 3_600)


async def _read_changes(stream):
    return (await read_event(stream))["data"]["changed"]


@pytest.mark.parametrize("grant", ["direct", "widened", "to a group", "by membership"])
async def test_a_share_that_is_granted_later_is_pushed(site, user, grant):
    """An open stream follows the new account, whichever way the right arrives."""
    owner = await site.add_user()
    group_name = f"team-{user.name}"
    group, _ = await create_group(site.store, group_name, [], SharingPolicy())
    if grant == "widened":
        await site.share(owner.name, user.name, "lr", mailbox_id=owner.mailboxes["inbox"])
    elif grant == "to a group":
        await add_members(site.store, group, [user.name], SharingPolicy())
    elif grant == "by membership":
        await site.share(owner.name, f"group:{group_name}", "lr")
    await user.read_session()
    async with user.open("GET", EVENTS) as stream:
        if grant == "to a group":
            await site.share(owner.name, f"group:{group_name}", "lr")
        elif grant == "by membership":
            await add_members(site.store, group, [user.name], SharingPolicy())
        else:
            await site.share(owner.name, user.name, "lr")
        assert list(await _read_changes(stream)) == [owner.account_id]
        await site.store.deliver(make_message("one"), [owner.name])
        assert "EmailDelivery" in (await _read_changes(stream))[owner.account_id]


async def test_only_new_mail_is_an_email_delivery(site, user):
    """Drafts and copies of sent mail do not wake a client that waits for new mail."""
    async with user.open("GET", EVENTS) as stream:
        await user.create("Email", user.make_draft(mailboxIds={user.mailboxes["inbox"]: True}))
        assert list((await _read_changes(stream))[user.account_id]) == ["Email"]
        for role in ("drafts", "sent"):
            await user.store(make_message(role), role)
            assert list((await _read_changes(stream))[user.account_id]) == ["Email"]
        await site.store.deliver(make_message("new"), [user.name])
        assert "EmailDelivery" in (await _read_changes(stream))[user.account_id]


@pytest.mark.parametrize("change", ["widened", "narrowed", "membership", "subscription"])
async def test_a_new_mailbox_state_of_a_delegate_is_pushed(site, user, change):
    """The state also depends on rights and subscriptions, which change no mailbox."""
    owner = await site.add_user()
    group_name = f"team-{user.name}"
    group, _ = await create_group(site.store, group_name, [], SharingPolicy())
    await site.share(owner.name, f"group:{group_name}", "lrswite")
    await site.share(owner.name, user.name, "lrs")
    await user.read_session()
    async with user.open("GET", "/jmap/events?types=Mailbox") as stream:
        if change == "membership":
            await add_members(site.store, group, [user.name], SharingPolicy())
        elif change == "subscription":
            update = {owner.mailboxes["inbox"]: {"isSubscribed": False}}
            await user.call("Mailbox/set", accountId=owner.account_id, update=update)
        else:
            await site.share(owner.name, user.name, "lrswite" if change == "widened" else "lr")
        pushed = await _read_changes(stream)
    current = await user.call("Mailbox/get", accountId=owner.account_id)
    assert pushed == {owner.account_id: {"Mailbox": current["state"]}}
