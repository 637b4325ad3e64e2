"""Describes the objects that a command has changed, as they are at the end of that command."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from mailraft.internal.v1 import feed_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore.transaction import Transaction

_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE
_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX


def describe_objects(
    txn: Transaction,
    prefix: bytes,
    record: record_pb2.ChangeRecord,
    removals: Mapping[int, Sequence[int]],
    former_roles: Mapping[int, int],
) -> Iterator[feed_pb2.FeedObject]:
    """Yield the objects of a change record that belong in the feed.

    `removals` maps each message to the mailboxes that it has left. `former_roles` has the role of
    a deleted mailbox, whose record may be gone.
    """

    def describe_mailbox(number: int) -> feed_pb2.FeedMailboxRecord:
        mailbox = txn.read(keys.mailbox_record(prefix, number), record_pb2.MailboxRecord)
        role = former_roles.get(number, 0) if mailbox is None else mailbox.role
        return feed_pb2.FeedMailboxRecord(mailbox=number, role=role)

    changes = record.changes[:]
    has_messages = any(each.object == _MESSAGE for each in changes)
    for change in changes:
        described = feed_pb2.FeedObject(
            object=change.object, change=change.change, number=change.number, thread=change.thread
        )
        if change.object == _MESSAGE:
            message = txn.read(keys.message_record(prefix, change.number), record_pb2.MessageRecord)
            if message is not None:
                described.thread = message.thread
                current = [each.mailbox for each in message.memberships]
                described.mailboxes.extend(map(describe_mailbox, current))
            described.previous_thread = change.previous_thread
            left = removals.get(change.number, ())
            described.removed_from.extend(map(describe_mailbox, left))
        elif change.object == _MAILBOX:
            if has_messages and change.change == record_pb2.CHANGE_KIND_UPDATED:
                continue  # Only its counters have changed, which the messages imply.
            described.mailboxes.append(describe_mailbox(change.number))
        elif change.object != record_pb2.OBJECT_KIND_ACCOUNT:
            continue
        yield described
