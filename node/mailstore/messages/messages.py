"""Adds one message to an account. Delivery, append, copy and undelete share this code."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.errors import MailstoreError, limit_reached_error
from mailraft.node.mailstore.messages import blobs, memberships, threads
from mailraft.node.mailstore.messages.blobs import BodyReference
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import common_pb2, error_pb2

_MESSAGE = record_pb2.OBJECT_KIND_MESSAGE


class NewMessageContent(NamedTuple):
    """A message's body, with the metadata that was parsed from it before it was proposed."""

    body: BodyReference
    received_ms: int
    derived: bytes
    thread_keys: Sequence[int]
    answered_message: int = 0


def deduplicate_thread_keys(context: CommandContext, thread_keys: Sequence[int]) -> Sequence[int]:
    limit = rules.THREAD_KEYS_MAX
    if context.merge_threads:
        limit += 1  # The thread reference of an append must not displace a key of the header.
    return list(dict.fromkeys(thread_keys[:]))[:limit]


def store(
    account: AccountChange,
    content: NewMessageContent,
    targets: Sequence[command_pb2.Target],
    requested_keywords: Sequence[str],
    stored: command_pb2.StoredMessage,
    *,
    deleted: bool = False,
    quota_factor: int | None = 1,
    grace_bytes: int = 0,
) -> None:
    """Add a new message to all target mailboxes, and fill in `stored` for the reply.

    Raises MailstoreError if a target does not exist or a quota or limit is exceeded.
    """
    # Fields are assigned one by one because protobuf constructor arguments are several times
    # slower, and every delivery runs this code.
    body = content.body
    keywords = rules.normalize_keywords(requested_keywords)
    mailboxes = resolve_targets(account, targets)
    message = record_pb2.MessageRecord()
    message.format = rules.FORMAT
    position = message.body
    position.index, position.ordinal = body.log_index, body.ordinal
    message.size_bytes, message.stored_bytes = body.size_bytes, body.stored_bytes
    message.sha256, message.internal_time_ms = body.sha256, content.received_ms
    message.derived = content.derived
    if keywords:
        message.keywords.extend(keywords)
    message.thread_keys.extend(content.thread_keys)
    if content.answered_message:
        threads.join_answered(account, message, content.answered_message)
    add(
        account,
        message,
        body,
        mailboxes,
        deleted=deleted,
        quota_factor=quota_factor,
        grace_bytes=grace_bytes,
    )
    stored.message, stored.thread, stored.modseq = message.message, message.thread, account.modseq
    stored.body.index, stored.body.ordinal = body.log_index, body.ordinal
    stored.size_bytes, stored.sha256 = body.size_bytes, body.sha256
    for mailbox, membership in zip(mailboxes, message.memberships[:], strict=True):
        _fill_membership(stored.memberships.add(), mailbox, membership)


def add(
    account: AccountChange,
    message: record_pb2.MessageRecord,
    body: BodyReference,
    mailboxes: Sequence[record_pb2.MailboxRecord],
    *,
    deleted: bool = False,
    quota_factor: int | None = 1,
    grace_bytes: int = 0,
) -> None:
    """Assign a number and a thread to a new message, and add it to the given mailboxes.

    A copy of an existing message keeps the thread that its record already has.
    """
    record = account.record
    number = record.next_message
    message.message = number
    message.created_modseq = account.modseq
    message.thread = threads.join(account, message)
    insert(
        account,
        message,
        mailboxes,
        deleted=deleted,
        quota_factor=quota_factor,
        grace_bytes=grace_bytes,
    )
    record.next_message = number + 1
    blobs.add_reference(account.txn, account.prefix, body)


def insert(
    account: AccountChange,
    message: record_pb2.MessageRecord,
    mailboxes: Sequence[record_pb2.MailboxRecord],
    *,
    deleted: bool = False,
    quota_factor: int | None = 1,
    grace_bytes: int = 0,
) -> None:
    """Charge a message to the account's quota, store its record and add it to its mailboxes.

    The caller is responsible for the reference to the message's body.
    """
    charge_quota(account.record, message.size_bytes, quota_factor, grace_bytes)
    message.modseq = account.modseq
    number, thread = message.message, message.thread
    account.record_created(_MESSAGE, number, thread=thread)
    for mailbox in mailboxes:
        memberships.join(account, mailbox, message, deleted=deleted)
    txn, prefix = account.txn, account.prefix
    txn.put(keys.message_record(prefix, number), message)
    txn.put(keys.thread_member(prefix, thread, number), b"")


def to_stored_memberships(
    account: AccountChange, message: record_pb2.MessageRecord
) -> list[command_pb2.StoredMembership]:
    """Return the mailbox memberships of a message in the form used in replies."""
    stored_memberships = []
    for membership in message.memberships:
        stored = command_pb2.StoredMembership()
        _fill_membership(stored, account.read_mailbox(membership.mailbox), membership)
        stored_memberships.append(stored)
    return stored_memberships


def _fill_membership(
    stored: command_pb2.StoredMembership,
    mailbox: record_pb2.MailboxRecord,
    membership: record_pb2.MembershipRecord,
) -> None:
    stored.mailbox, stored.uid_validity = membership.mailbox, mailbox.uid_validity
    stored.uid, stored.deleted = membership.uid, membership.deleted
    stored.saved_ms, stored.modseq = membership.saved_ms, membership.modseq


def resolve_targets(
    account: AccountChange, targets: Sequence[command_pb2.Target]
) -> list[record_pb2.MailboxRecord]:
    """Return the distinct mailboxes that `targets` name, in order, or the INBOX if it is empty."""
    if not targets:
        return [account.edit_mailbox_by_role(common_pb2.MAILBOX_ROLE_INBOX)]
    if len(targets) > rules.TARGETS_PER_MESSAGE_MAX:
        raise limit_reached_error("target mailboxes per message", rules.TARGETS_PER_MESSAGE_MAX)
    mailboxes: dict[int, record_pb2.MailboxRecord] = {}
    for target in targets:
        mailbox = account.edit_target_mailbox(target)
        mailboxes[mailbox.mailbox] = mailbox
    return list(mailboxes.values())  # tidy: a plain dict


def charge_quota(
    record: record_pb2.AccountRecord, size_bytes: int, factor: int | None = 1, grace_bytes: int = 0
) -> None:
    """Add one message to the account's usage, or raise OVER_QUOTA if it does not fit.

    A message counts once, however many mailboxes it is in (RFC 9208 sections 5.1 and 5.2). The
    usage may reach `factor` times the quota, plus `grace_bytes`. If `factor` is None, the quota is
    not enforced.
    """
    used_bytes = record.used_bytes + size_bytes
    used_messages = record.used_messages + 1
    if factor is not None and (
        0 < record.quota_bytes * factor < used_bytes - grace_bytes
        or 0 < record.quota_messages * factor < used_messages
    ):
        raise MailstoreError(
            error_pb2.ERROR_REASON_OVER_QUOTA,
            "quota exceeded",
            {
                "used_bytes": record.used_bytes,
                "max_bytes": record.quota_bytes,
                "used_messages": record.used_messages,
                "max_messages": record.quota_messages,
            },
        )
    record.used_bytes = used_bytes
    record.used_messages = used_messages
