"""Tests of the cache of serialized messages that ListMessages uses."""

from typing import Any

import pytest
from tests.unit.node.services.test_node import (
    ALICE,
    BOB,
    MAIL,
    ServiceStubs,
    delivery,
    item,
    request_id,
    start_fake_node,
)

from mailraft.internal.v1 import record_pb2
from mailraft.node.services import convert
from mailraft.node.services.reading import summaries
from mailraft.node.services.reading.summaries import SummaryCache
from mailraft.v1 import (
    common_pb2,
    mailbox_pb2,
    message_pb2,
    message_service_pb2,
)

List = message_service_pb2.ListMessagesRequest
Change = message_service_pb2.ModifyKeywordsRequest
INBOX = common_pb2.MAILBOX_ROLE_INBOX
VIEWS = (message_pb2.MESSAGE_VIEW_BASIC, message_pb2.MESSAGE_VIEW_FULL)


async def list_inbox(
    calls: ServiceStubs, account: str, view: message_pb2.MessageView.ValueType = VIEWS[0]
) -> list[message_pb2.Message]:
    """Return the messages in an account's INBOX."""
    request = List(account_id=account, mailbox_role=INBOX, view=view)
    return list((await calls.messages.ListMessages(request)).messages)


async def test_list_messages_agrees_with_get_message() -> None:
    """ListMessages agrees with GetMessage in every view, when cached and after a change."""
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        await calls.append(ALICE, item(MAIL), item(MAIL + b"x" * 300, keywords=["$seen", "later"]))
        for word in ("$flagged", "a"):
            messages = []
            for view in (*VIEWS, *VIEWS):
                messages = await list_inbox(calls, ALICE, view)
                for listed_message in messages:
                    one = message_service_pb2.GetMessageRequest(
                        account_id=ALICE, message_id=listed_message.id, view=view
                    )
                    assert listed_message == (await calls.messages.GetMessage(one)).message
            change = Change(account_id=ALICE, request_id=request_id(), add=[word])
            change.messages.ids.ids.append(messages[-1].id)
            await calls.messages.ModifyKeywords(change)
            assert word in (await list_inbox(calls, ALICE))[-1].keywords


async def test_equal_records_of_two_accounts_are_shown_with_their_own_uidvalidity() -> None:
    """Two accounts that received the same delivery each see their own UIDVALIDITY."""
    async with start_fake_node() as (_, calls):
        await calls.create(ALICE)
        await calls.create(BOB)
        mailbox = mailbox_pb2.CreateMailboxRequest(
            account_id=BOB, request_id=request_id(), mailbox=mailbox_pb2.Mailbox(name="other")
        )
        await calls.mailboxes.CreateMailbox(mailbox)
        await calls.deliver(delivery(MAIL, ALICE, BOB))
        for account in (ALICE, BOB, ALICE, BOB):
            inbox = mailbox_pb2.GetMailboxRequest(account_id=account, mailbox_role=INBOX)
            expected = (await calls.mailboxes.GetMailbox(inbox)).mailbox
            [message] = await list_inbox(calls, account)
            [membership] = message.memberships
            assert (membership.mailbox_id, membership.uid_validity) == (
                expected.id,
                expected.uid_validity,
            )


class FakeMailboxView:
    """A fake view that returns a mailbox record with a UIDVALIDITY that the test controls."""

    def __init__(self) -> None:
        self.uid_validity = 5

    def get(self, key: bytes) -> bytes:
        return record_pb2.MailboxRecord(
            mailbox=1, uid_validity=self.uid_validity
        ).SerializeToString()


def make_record(number: int) -> bytes:
    """Return a serialized message record with the given number and UID."""
    message = record_pb2.MessageRecord(message=number, derived=b"", sha256=bytes(100))
    message.memberships.add(mailbox=1, uid=number)
    return message.SerializeToString()


def serialize_and_decode(summaries_: SummaryCache, view: Any, number: int) -> message_pb2.Message:
    """Serialize a message through the cache, and return it as a client would decode it."""
    converter = convert.MessageConverter(view, ALICE, 0, message_pb2.MESSAGE_VIEW_BASIC)
    [encoded] = summaries_.serialize([make_record(number)], converter, 0)
    reply = message_service_pb2.ListMessagesResponse.FromString(encoded)
    [message] = reply.messages
    return message


def test_a_changed_uid_validity_invalidates_the_entry() -> None:
    """A cached message reflects a new UIDVALIDITY although its record has not changed."""
    cache, view = SummaryCache(), FakeMailboxView()
    for uid_validity in (5, 5, 6, 5):
        view.uid_validity = uid_validity
        assert serialize_and_decode(cache, view, 1).memberships[0].uid_validity == uid_validity


def test_the_cache_size_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache evicts entries to stay within its size limit, and skips oversized messages."""
    monkeypatch.setattr(summaries, "CACHE_BYTES_MAX", 5_000)
    cache, view = SummaryCache(), FakeMailboxView()
    for _ in range(3):
        for number in range(1, 101):
            assert serialize_and_decode(cache, view, number).memberships[0].uid == number
            assert cache._bytes == sum(each.size_bytes for each in cache._entries.values()) <= 5_000
    assert 5 < len(cache._entries) < 20
    monkeypatch.setattr(summaries, "ENTRY_BYTES_MAX", 100)
    before = list(cache._entries)
    assert serialize_and_decode(cache, view, 7).memberships[0].uid == 7
    assert list(cache._entries) == before
