"""Tests of duplicating messages, which IMAP COPY and MOVE rely on."""

import pytest

from imap_gateway import run_single_node
from mailraft.client import AsyncClient, errors

RAW = b"Subject: one\r\n\r\ntext\r\n"


@pytest.fixture
async def mail(tmp_path):
    """A client of a node on which alice has a quota of one message."""
    async with run_single_node(tmp_path) as address, AsyncClient(address, insecure=True) as client:
        await client.create_account("alice", max_messages=1)
        yield client


async def prepare(mail):
    """Deliver one message, and create a second mailbox."""
    await mail.deliver(RAW, ["alice"])
    [message] = (await mail.list_messages("alice", "INBOX")).messages
    return message, await mail.create_mailbox("alice", "Other")


@pytest.mark.slow
async def test_a_copy_may_use_twice_the_quota_only_on_request(mail):
    """A full account accepts a duplicate only with `exceed_quota`, and up to twice its quota."""
    message, other = await prepare(mail)
    with pytest.raises(errors.OverQuotaError):
        await mail.copy_messages("alice", [message.id], other.id, duplicate=True)
    await mail.copy_messages("alice", [message.id], other.id, duplicate=True, exceed_quota=True)
    with pytest.raises(errors.OverQuotaError):
        await mail.copy_messages("alice", [message.id], other.id, duplicate=True, exceed_quota=True)
    assert (await mail.get_account("alice")).usage.messages == 2


async def test_duplicates_name_the_first_message_through_later_changes(mail):
    """`original_id` survives a copy of a copy, a flag change, a move and the original's expunge."""
    message, other = await prepare(mail)
    await mail.update_account("alice", max_messages=0)
    latest = message.id
    for _ in range(2):
        reply = await mail.copy_messages("alice", [latest], other.id, duplicate=True)
        latest = reply.copied[0].new_message_id
    await mail.expunge_messages("alice", [message.id])
    await mail.modify_keywords("alice", [latest], add=["$seen"])
    await mail.move_messages("alice", [latest], "INBOX", source=other.id)
    assert message.original_id == ""
    assert (await mail.get_message("alice", latest)).original_id == message.id


async def test_a_move_can_add_a_duplicate_to_a_mailbox_that_holds_the_message(mail):
    """A move with `duplicate` adds a new UID without the Deleted flag, even in a full account."""
    message, other = await prepare(mail)
    await mail.update_memberships("alice", [message.id], add=[other.id], deleted={other.id: True})
    reply = await mail.move_messages(
        "alice", [message.id], other.id, source="INBOX", duplicate=True
    )
    assert [(each.source_uid, each.uid) for each in reply.moved] == [(1, 2)]
    listed = (await mail.list_messages("alice", other.id)).messages
    found = {
        (membership.uid, membership.deleted) for each in listed for membership in each.memberships
    }
    assert found == {(1, True), (2, False)}
    assert not (await mail.list_messages("alice", "INBOX")).messages
    assert await mail.fetch_body("alice", reply.moved[0].new_message_id) == RAW
