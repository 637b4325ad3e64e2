"""The commands that add messages: Deliver (to many accounts) and Append (to one account)."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore import rules, shard_clock
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.accounts.account_change import (
    AccountChange,
    open_account,
    prefix_of,
)
from mailraft.node.mailstore.errors import Refused, bad_field, limit_reached
from mailraft.node.mailstore.messages import blobs, messages
from mailraft.node.mailstore.messages.messages import Content
from mailraft.node.mailstore.transaction import Context


def deliver(context: Context, command: command_pb2.Command) -> command_pb2.Reply:
    """Deliver one message to several accounts, storing its body once.

    Each recipient succeeds or fails independently. The request id is recorded per recipient,
    because a retry may group the recipients differently: a recipient that already has the message
    returns its stored reply, and a recipient that was rejected is attempted again. An account that
    appears twice under one request_id receives one message.
    """
    asked = command.deliver
    recipients = asked.recipients[:]  # A list is faster to iterate than a protobuf container.
    if not recipients:
        raise bad_field("recipients: must not be empty")
    if len(recipients) > rules.RECIPIENTS_PER_DELIVERY_MAX:
        raise limit_reached("recipients", rules.RECIPIENTS_PER_DELIVERY_MAX)
    content = Content(
        body=blobs.new_body(context, asked.body),
        received_ms=_internal_time_ms(asked, context),
        derived=asked.derived,
        thread_keys=messages.unique_thread_keys(asked.thread_keys),
    )
    reply = command_pb2.Reply(format=rules.FORMAT)
    answers = reply.deliver.recipients
    for recipient in recipients:
        answer = answers.add()
        try:
            _deliver_one(context, content, command, recipient, answer)
        except Refused as refused:
            context.txn.rollback()
            answer.refusal.CopyFrom(refused.to_refusal())
    return reply


def _deliver_one(
    context: Context,
    content: Content,
    command: command_pb2.Command,
    recipient: command_pb2.DeliverRecipient,
    answer: command_pb2.RecipientReply,
) -> None:
    account_id, request_id = recipient.account_id, command.request_id
    prefix = prefix_of(account_id)
    name = account_id.encode()
    fingerprint = recipient.fingerprint or command.fingerprint
    if recipient.HasField("incarnation"):
        incarnations.check(context.txn, account_id, recipient.incarnation)
    known = incarnations.recall(context.txn, request_id, account_id, fingerprint)
    if known is not None:
        if not known.recipient_reply:
            raise shard_clock.request_id_reused()
        answer.MergeFromString(known.recipient_reply)
        return
    context.txn.begin()
    account = AccountChange(context, prefix)
    messages.store(account, content, recipient.targets, recipient.keywords, answer.message)
    answer.state.CopyFrom(account.close())
    context.txn.commit()
    if request_id:
        record = record_pb2.RequestRecord()
        record.format, record.fingerprint = rules.FORMAT, fingerprint
        record.recipient_reply = answer.SerializeToString()
        shard_clock.remember(context.txn, request_id, name, record.SerializeToString())


def append(context: Context, command: command_pb2.Append) -> command_pb2.Reply:
    """Append messages to an account atomically and in order, with a single MODSEQ.

    RFC 3502 requires MULTIAPPEND to store all messages or none.
    """
    if not command.items:
        raise bad_field("messages: must not be empty")
    if len(command.items) > rules.MESSAGES_PER_COMMAND_MAX:
        raise limit_reached("messages", rules.MESSAGES_PER_COMMAND_MAX)
    account = open_account(context, command)
    reply = command_pb2.Reply(format=rules.FORMAT)
    reply.append.SetInParent()
    for item in command.items:
        content = Content(
            body=_body_of(account, context, item),
            received_ms=_internal_time_ms(item, context),
            derived=item.derived,
            thread_keys=messages.unique_thread_keys(item.thread_keys),
        )
        if item.uid:
            _skip_to_uid(account, item)
        stored = reply.append.messages.add()
        messages.store(account, content, item.targets, item.keywords, stored, deleted=item.deleted)
    reply.state.CopyFrom(account.close())
    return reply


def _internal_time_ms(asked: command_pb2.Deliver | command_pb2.AppendItem, context: Context) -> int:
    return 0 if asked.zero_time else asked.internal_time_ms or context.now_ms


def _skip_to_uid(account: AccountChange, item: command_pb2.AppendItem) -> None:
    """Advance the target mailbox's UIDNEXT so that the message gets the requested UID.

    UIDs may have gaps but must ascend, so a UID below UIDNEXT is rejected with BAD_FIELD.
    """
    mailbox, *others = messages.resolve(account, item.targets)
    if others:
        raise bad_field("uid: can only be set if the message has exactly one target mailbox")
    if item.uid < mailbox.uid_next:
        raise bad_field(f"uid: must be at least {mailbox.uid_next}")
    mailbox.uid_next = item.uid


def _body_of(account: AccountChange, context: Context, item: command_pb2.AppendItem) -> blobs.Body:
    match item.WhichOneof("content"):
        case "body":
            return blobs.new_body(context, item.body)
        case "blob":
            return blobs.known_body(account.txn, account.prefix, item.blob)
        case _:
            raise bad_field("messages: each message must have a body or a blob")
