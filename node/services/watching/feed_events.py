"""Converts the stored records of a shard's feed into the events of the API."""

from __future__ import annotations

from collections.abc import Iterator

from mailraft.internal.v1 import record_pb2
from mailraft.internal.v1.feed_pb2 import FeedMailboxRecord, FeedObject, FeedRecord
from mailraft.node.services.watching.changes import TYPES_BY_KIND
from mailraft.v1 import change_pb2, common_pb2, document_pb2
from mailraft.v1 import feed_pb2 as pb
from mailraft.wire import tokens

_INDIRECT_REMOVALS = (change_pb2.CHANGE_CAUSE_EXPIRED, change_pb2.CHANGE_CAUSE_MAILBOX_DELETED)


def convert_record(record: FeedRecord) -> Iterator[pb.FeedEvent]:
    """Yield one event for each object of a record."""
    state = tokens.StateToken(record.restore_epoch, record.creation_index, record.modseq)
    encoded_state = tokens.encode_state(state)
    incarnation = tokens.encode_incarnation(*state.incarnation)
    # Assignments and slices are several times faster than protobuf's constructors and iterators.
    for changed in record.objects[:]:
        event = pb.FeedEvent()
        event.account_id = record.account_id
        event.type = TYPES_BY_KIND[changed.object]
        event.kind = change_pb2.ChangeKind.ValueType(changed.change)
        event.time_ms = record.time_ms
        event.state = encoded_state
        event.incarnation = incarnation
        for mailbox in changed.mailboxes[:]:
            _fill_mailbox(event.mailboxes.add(), mailbox)
        for mailbox in changed.removed_from[:]:
            _fill_mailbox(event.removed_from.add(), mailbox)
        if changed.object == record_pb2.OBJECT_KIND_MESSAGE:
            event.message_id = tokens.format_message_id(changed.number)
            event.thread_id = tokens.format_thread_id(changed.thread)
            event.cause = _choose_cause(record, changed)
            if event.cause == change_pb2.CHANGE_CAUSE_THREAD_MERGED:
                event.previous_thread_id = tokens.format_thread_id(changed.previous_thread)
        elif (changed.object, changed.change) == (
            record_pb2.OBJECT_KIND_ACCOUNT,
            record_pb2.CHANGE_KIND_DESTROYED,
        ):
            event.state = tokens.encode_state(state.end)
        yield event


def convert_submission_record(record: FeedRecord, *, is_redacted: bool) -> Iterator[pb.FeedEvent]:
    """Yield one event for each change of a submission. Redacted events reveal only its ID."""
    state = tokens.StateToken(record.restore_epoch, record.creation_index, record.modseq)
    stored = document_pb2.SubmissionChanges.FromString(record.submission_changes)
    template = pb.FeedEvent()
    template.account_id = record.account_id
    template.type = common_pb2.OBJECT_TYPE_SUBMISSION
    template.kind = change_pb2.CHANGE_KIND_UPDATED
    template.time_ms = record.time_ms
    template.state = tokens.encode_state(state)
    template.incarnation = tokens.encode_incarnation(*state.incarnation)
    template.submission.submission_id = stored.submission_id
    if not is_redacted:
        template.submission.labels.update(stored.labels)
    for change in stored.changes:
        event = pb.FeedEvent()
        event.CopyFrom(template)
        event.cause = change.cause
        if change.HasField("recipient") and not is_redacted:
            event.submission.recipient.CopyFrom(change.recipient)
        yield event


def _choose_cause(record: FeedRecord, message: FeedObject) -> change_pb2.ChangeCause.ValueType:
    # The older messages that a delivery moves to another thread must not look like new mail.
    if message.previous_thread and message.change == record_pb2.CHANGE_KIND_UPDATED:
        return change_pb2.CHANGE_CAUSE_THREAD_MERGED
    if (
        message.change == record_pb2.CHANGE_KIND_DESTROYED
        and record.cause not in _INDIRECT_REMOVALS
    ):
        return change_pb2.CHANGE_CAUSE_EXPUNGED  # An append can replace a draft.
    if record.cause == change_pb2.CHANGE_CAUSE_APPENDED and any(
        each.role == common_pb2.MAILBOX_ROLE_DRAFTS for each in message.mailboxes
    ):
        return change_pb2.CHANGE_CAUSE_DRAFT_SAVED
    return change_pb2.ChangeCause.ValueType(record.cause)


def _fill_mailbox(mailbox: pb.FeedMailbox, record: FeedMailboxRecord) -> None:
    mailbox.mailbox_id = tokens.format_mailbox_id(record.mailbox)
    mailbox.role = common_pb2.MailboxRole.ValueType(record.role)
