"""A client that reads objects between the pages of /changes keeps nothing that is outdated."""

from __future__ import annotations

import pytest

from jmap_site import make_message
from mailraft.node.mailstore.queries import changes

pytestmark = pytest.mark.asyncio(loop_scope="module")
SEEN = {"$seen": True}


async def test_an_email_is_updated_under_the_id_that_it_had_then(user, monkeypatch):
    """A page does not show a later merge, and fails if it cannot rule one out."""
    first = await user.store(make_message("a"))
    second = await user.store(make_message("b"))
    arguments = {"sinceState": await user.read_state("Email"), "maxChanges": 1}
    for each in (second, first):
        await user.update("Email", each, {"keywords": SEEN})
    await user.store(make_message("link", "a", "b"))
    assert (await user.call("Email/get", ids=[second]))["notFound"] == [second]
    assert (await user.call("Email/changes", **arguments))["updated"] == [second]
    monkeypatch.setattr(changes, "SCANNED_CHANGES_MAX", 2)
    assert await user.fail("Email/changes", **arguments) == "cannotCalculateChanges"


async def test_a_thread_that_returns_briefly_is_destroyed(site, user):
    """The first page finds the Thread after an undelete, so the next one must remove it."""
    email_id = await user.store(make_message("a"))
    message_id, thread_id = email_id.split("-")
    state = await user.read_state("Thread")
    await user.destroy("Email", email_id)
    await user.store(make_message("b"))
    await site.store.undelete_messages(user.name, [message_id])
    first = await user.call("Thread/changes", sinceState=state, maxChanges=1)
    await user.destroy("Email", email_id)
    second = await user.call("Thread/changes", sinceState=first["newState"])
    assert first["destroyed"] + second["destroyed"] == [thread_id]


async def test_an_email_that_has_come_and_gone_changes_the_counts_of_its_thread(user):
    """The client has read a count that includes an Email that no page lists."""
    inbox = user.mailboxes["inbox"]
    await user.store(make_message("a"), keywords=SEEN)
    state = await user.read_state("Mailbox")
    reply = await user.store(make_message("reply", "a"), "sent")
    assert (await user.get("Mailbox", inbox))["unreadThreads"] == 1
    await user.destroy("Email", reply)
    assert inbox in (await user.call("Mailbox/changes", sinceState=state))["updated"]


async def test_a_mailbox_is_not_updated_before_it_is_created(user):
    """RFC 8620 section 5.2 forbids this order, which a later reply in a new Mailbox could cause."""
    state = await user.read_state("Mailbox")
    for role in ("inbox", "sent", "drafts"):
        await user.store(make_message(role), role)
    mailbox_id = (await user.create("Mailbox", {"name": "Later"}))["id"]
    await user.store(make_message("reply", "inbox"), mailboxIds={mailbox_id: True})
    page = await user.call("Mailbox/changes", sinceState=state, maxChanges=3)
    assert page["hasMoreChanges"]
    assert mailbox_id not in page["updated"]


async def test_a_destroyed_trash_changes_the_counts_of_other_mailboxes(user):
    """A page leaves the counts to the later page of the new Trash, which then only destroys it."""
    await user.store(make_message("a"), keywords=SEEN)
    await user.store(make_message("reply", "a"), "trash")
    state = await user.read_state("Mailbox")
    await user.update("Mailbox", user.mailboxes["trash"], {"role": None})
    await user.update("Mailbox", user.mailboxes["junk"], {"role": "trash"})
    first = await user.call("Mailbox/changes", sinceState=state, maxChanges=1)
    await user.destroy("Mailbox", user.mailboxes["junk"])
    second = await user.call("Mailbox/changes", sinceState=first["newState"])
    assert user.mailboxes["inbox"] in first["updated"] + second["updated"]
