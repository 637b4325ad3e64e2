"""The commands that add messages: Deliver (to many accounts) and Append (to one account)."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore import rules, shard_clock
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.accounts.account_change import (
    AccountChange,
    account_key_prefix,
    open_account,
)
from mailraft.node.mailstore.documents import commands as documents
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, limit_reached_error
from mailraft.node.mailstore.messages import blobs, expunge, messages, selection
from mailraft.node.mailstore.messages.messages import NewMessageContent
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import error_pb2


def deliver(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Deliver one message to several accounts, storing its body once.

    Each recipient succeeds or fails independently. The request id is recorded per recipient,
    because a retry may group the recipients differently: a recipient that already has the message
    returns its stored reply, and a recipient that was rejected is attempted again. An account that
    appears twice under one request_id receives one message.
    """
    delivery = command.deliver
    recipients = delivery.recipients[:]  # A list is faster to iterate than a protobuf container.
    if not recipients:
        raise bad_field_error("recipients: must not be empty")
    if len(recipients) > rules.RECIPIENTS_PER_DELIVERY_MAX:
        raise limit_reached_error("recipients", rules.RECIPIENTS_PER_DELIVERY_MAX)
    content = NewMessageContent(
        body=blobs.resolve_new_body(context, delivery.body),
        received_ms=_resolve_internal_time_ms(delivery, context),
        derived=delivery.derived,
        thread_keys=messages.deduplicate_thread_keys(context, delivery.thread_keys),
    )
    reply = command_pb2.Reply(format=rules.FORMAT)
    recipient_replies = reply.deliver.recipients
    for recipient in recipients:
        recipient_reply = recipient_replies.add()
        try:
            _deliver_one(context, content, command, recipient, recipient_reply)
        except MailstoreError as error:
            context.txn.rollback()
            recipient_reply.refusal.CopyFrom(error.to_refusal())
    return reply


def _deliver_one(
    context: CommandContext,
    content: NewMessageContent,
    command: command_pb2.Command,
    recipient: command_pb2.DeliverRecipient,
    recipient_reply: command_pb2.RecipientReply,
) -> None:
    account_id, request_id = recipient.account_id, command.request_id
    prefix = account_key_prefix(account_id)
    ownership.check_owned(context.txn, account_id)
    name = account_id.encode()
    fingerprint = recipient.fingerprint or command.fingerprint
    if recipient.HasField("incarnation"):
        incarnations.check(context.txn, account_id, recipient.incarnation)
    request_record = incarnations.find_duplicate_request(
        context.txn, request_id, account_id, fingerprint
    )
    if request_record is not None:
        if not request_record.recipient_reply:
            raise shard_clock.request_id_reused_error()
        recipient_reply.MergeFromString(request_record.recipient_reply)
        return
    context.txn.begin()
    account = AccountChange(context, prefix)
    account.check_not_frozen()
    messages.store(account, content, recipient.targets, recipient.keywords, recipient_reply.message)
    recipient_reply.state.CopyFrom(account.close())
    context.txn.commit()
    if request_id:
        record = record_pb2.RequestRecord()
        record.format, record.fingerprint = rules.FORMAT, fingerprint
        record.recipient_reply = recipient_reply.SerializeToString()
        shard_clock.store_request_result(context.txn, request_id, name, record.SerializeToString())


def append(context: CommandContext, command: command_pb2.Append) -> command_pb2.Reply:
    """Append messages to an account atomically and in order, with a single MODSEQ.

    RFC 3502 requires MULTIAPPEND to store all messages or none. Changes to documents are part of
    the same atomic change.
    """
    if not command.items:
        raise bad_field_error("messages: must not be empty")
    if len(command.items) > rules.MESSAGES_PER_COMMAND_MAX:
        raise limit_reached_error("messages", rules.MESSAGES_PER_COMMAND_MAX)
    account = open_account(context, command)
    documents.apply_changes(account, command)
    reply = command_pb2.Reply(format=rules.FORMAT)
    reply.append.SetInParent()
    replaced = _select_replaced(account, command)
    _adjust_usage(account, replaced, -1)
    is_below_quota = account.record.used_bytes < account.record.quota_bytes
    for item in command.items:
        content = NewMessageContent(
            body=_resolve_body(account, context, item),
            received_ms=_resolve_internal_time_ms(item, context),
            derived=item.derived,
            thread_keys=messages.deduplicate_thread_keys(context, item.thread_keys),
            answered_message=item.answered_message,
        )
        if item.uid:
            _skip_to_uid(account, item)
        stored = reply.append.messages.add()
        messages.store(
            account,
            content,
            item.targets,
            item.keywords,
            stored,
            deleted=item.deleted,
            quota_factor=None if command.ignore_quota else 1,
            grace_bytes=command.quota_grace_bytes if is_below_quota else 0,
        )
    for stored in reply.append.messages:  # A later message may have merged its thread.
        stored.thread = account.get_recorded_thread(stored.message)
    _adjust_usage(account, replaced, 1)
    # The replaced message goes last, because its successor may need its body and its thread.
    for each in replaced:
        expunge.remove_message(account, each)
    reply.state.CopyFrom(account.close())
    return reply


def _select_replaced(
    account: AccountChange, command: command_pb2.Append
) -> list[selection.SelectedMessage]:
    """Return the message that an append replaces, if any, or raise MESSAGE_NOT_FOUND."""
    if not command.HasField("replaced_message"):
        return []
    selected = selection.select(account, command_pb2.Selection(messages=[command.replaced_message]))
    if selected.not_found:
        raise MailstoreError(
            error_pb2.ERROR_REASON_MESSAGE_NOT_FOUND, "the message to replace does not exist"
        )
    return selected.found


def _adjust_usage(
    account: AccountChange, replaced: list[selection.SelectedMessage], sign: int
) -> None:
    """Subtract or add the usage of a replaced message, which the quota check must not count."""
    for each in replaced:
        account.record.used_bytes += sign * each.message.size_bytes
        account.record.used_messages += sign


def _resolve_internal_time_ms(
    item: command_pb2.Deliver | command_pb2.AppendItem, context: CommandContext
) -> int:
    return 0 if item.zero_time else item.internal_time_ms or context.now_ms


def _skip_to_uid(account: AccountChange, item: command_pb2.AppendItem) -> None:
    """Advance the target mailbox's UIDNEXT so that the message gets the requested UID.

    UIDs may have gaps but must ascend, so a UID below UIDNEXT is rejected with BAD_FIELD.
    """
    mailbox, *other_mailboxes = messages.resolve_targets(account, item.targets)
    if other_mailboxes:
        raise bad_field_error("uid: can only be set if the message has exactly one target mailbox")
    if item.uid < mailbox.uid_next:
        raise bad_field_error(f"uid: must be at least {mailbox.uid_next}")
    mailbox.uid_next = item.uid


def _resolve_body(
    account: AccountChange, context: CommandContext, item: command_pb2.AppendItem
) -> blobs.BodyReference:
    match item.WhichOneof("content"):
        case "body":
            return blobs.resolve_new_body(context, item.body)
        case "blob":
            return blobs.resolve_stored_body(account.txn, account.prefix, item.blob)
        case _:
            raise bad_field_error("messages: each message must have a body or a blob")
