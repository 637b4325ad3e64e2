"""The cause that the feed reports for mail that has expired."""

import pytest
from tests.unit.node.services.test_feed_reader import start_shard

import mailbox_driver as d
from mailraft.client import ChangeCause, ChangeKind, MailboxRole
from mailraft.internal.v1.command_pb2 import Command, ExpireMessages
from mailraft.node.common.interfaces import Proposal
from mailraft.node.services.watching.feed_reader import FeedReader
from mailraft.v1.feed_pb2 import FeedFilter
from mailraft.wire.feed import EventFilter
from mailraft.wire.server import account_scope
from mailraft.wire.slots import SLOTS

INBOX = "1"


@pytest.mark.parametrize(
    "rule",
    [None, d.MailboxRetention(expunge_after_ms=d.DAY_MS)],
    ids=["age limit of the Trash", "retention rule"],
)
@pytest.mark.parametrize(
    ("other_mailboxes", "kind"), [((), ChangeKind.DESTROYED), ((INBOX,), ChangeKind.UPDATED)]
)
def test_old_mail_is_expired(rule, other_mailboxes, kind):
    """The cause is the same whether or not the message remains in another mailbox."""
    shard = start_shard()
    shard.run(d.CreateAccount("ann"))
    [trash] = shard.run(d.CreateMailbox("ann", "Trash", role=MailboxRole.TRASH, rule=rule))
    recipient = d.CallRecipient("ann", mailboxes=(trash.mailbox, *other_mailboxes))
    shard.run(d.Deliver(b"text", (recipient,)))
    event_filter = EventFilter(FeedFilter(), account_scope.ALL)
    reader = FeedReader(shard.view, 0, range(SLOTS), event_filter)
    shard.now_ms += 2 * d.DAY_MS
    if rule is None:
        action = ExpireMessages(account_id="ann", role=MailboxRole.TRASH, after_ms=d.DAY_MS)
        shard.propose(Proposal(Command(time_ms=shard.now_ms, expire_messages=action)))
    else:
        shard.run_maintenance()
    [event] = reader.read_page(shard.view).events
    assert event.kind == kind
    assert event.cause == ChangeCause.EXPIRED
    assert [each.role for each in event.removed_from] == [MailboxRole.TRASH]
