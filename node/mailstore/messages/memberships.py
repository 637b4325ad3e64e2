"""Maintains the memberships of messages in mailboxes: UIDs, counters, index rows and flags.

Only this module writes the counters, index rows and change rows of a mailbox. This keeps them equal
to the result of a full scan after every log entry.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.errors import limit_reached_error
from mailraft.node.mailstore.queries import changes_rows

_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX


def find(message: record_pb2.MessageRecord, mailbox: int) -> record_pb2.MembershipRecord | None:
    """Return the message's membership in a mailbox, or None if it is not in that mailbox."""
    for membership in message.memberships:
        if membership.mailbox == mailbox:
            return membership
    return None


def join(
    account: AccountChange,
    mailbox: record_pb2.MailboxRecord,
    message: record_pb2.MessageRecord,
    *,
    deleted: bool = False,
) -> record_pb2.MembershipRecord:
    """Add a message to a mailbox with the next UID, and return the new membership.

    UIDs ascend in commit order and are never reused (RFC 9051 section 2.3.1.1).
    """
    number, uid = mailbox.mailbox, mailbox.uid_next
    keywords, memberships = message.keywords, message.memberships
    if uid >= rules.UINT32_MAX:  # UIDNEXT must exceed every UID and also fit in 32 bits.
        raise limit_reached_error("UIDs per mailbox", rules.UINT32_MAX - 1)
    if len(memberships) >= rules.TARGETS_PER_MESSAGE_MAX:
        raise limit_reached_error("mailboxes per message", rules.TARGETS_PER_MESSAGE_MAX)
    mailbox.uid_next = uid + 1
    mailbox.total_messages += 1
    if not keywords or rules.SEEN not in keywords:
        mailbox.unseen_messages += 1
    if deleted:
        mailbox.deleted_messages += 1
    mailbox.size_bytes += message.size_bytes
    txn, prefix = account.txn, account.prefix
    target = keys.U64.pack(message.message)
    txn.put(keys.uid(prefix, number, uid), target)
    txn.put(keys.received_index(prefix, number, message.internal_time_ms, uid), target)
    if keywords:
        _adjust_keyword_counts(account, number, keywords, 1)
    membership = memberships.add()
    membership.mailbox, membership.uid = number, uid
    membership.deleted, membership.saved_ms = deleted, account.context.now_ms
    _touch(account, mailbox, message, membership)
    return membership


def leave(
    account: AccountChange,
    message: record_pb2.MessageRecord,
    membership: record_pb2.MembershipRecord,
) -> None:
    """Remove a message from a mailbox.

    If this was the message's last mailbox, the caller must destroy the message.
    """
    number, uid = membership.mailbox, membership.uid
    mailbox = account.edit_existing_mailbox(number)
    mailbox.total_messages -= 1
    mailbox.unseen_messages -= rules.SEEN not in message.keywords
    mailbox.deleted_messages -= membership.deleted
    mailbox.size_bytes -= message.size_bytes
    mailbox.highest_modseq = account.modseq
    account.record_updated(_MAILBOX, number)
    _adjust_keyword_counts(account, number, message.keywords, -1)
    changes_rows.record_vanished(
        account.txn, account.prefix, number, uid, membership.modseq, account.modseq
    )
    drop_index(account, message, membership)
    account.record_removal(message.message, number)
    message.memberships.remove(membership)


def drop_index(
    account: AccountChange,
    message: record_pb2.MessageRecord,
    membership: record_pb2.MembershipRecord,
) -> None:
    """Delete the index rows that list a message in a mailbox by UID and by received time."""
    number, uid = membership.mailbox, membership.uid
    txn, prefix = account.txn, account.prefix
    txn.delete(keys.uid(prefix, number, uid))
    txn.delete(keys.received_index(prefix, number, message.internal_time_ms, uid))


def set_keywords(
    account: AccountChange, message: record_pb2.MessageRecord, keywords: Sequence[str]
) -> None:
    """Replace the keywords of a message, and update the counters of all its mailboxes."""
    before, after = set(message.keywords), set(keywords)
    unseen = (rules.SEEN not in after) - (rules.SEEN not in before)
    del message.keywords[:]
    message.keywords.extend(keywords)
    for membership in message.memberships:
        mailbox = account.edit_existing_mailbox(membership.mailbox)
        mailbox.unseen_messages += unseen
        _adjust_keyword_counts(account, mailbox.mailbox, before - after, -1)
        _adjust_keyword_counts(account, mailbox.mailbox, after - before, 1)
        _touch(account, mailbox, message, membership)


def set_deleted(
    account: AccountChange,
    message: record_pb2.MessageRecord,
    membership: record_pb2.MembershipRecord,
    *,
    deleted: bool,
) -> None:
    """Set or clear a message's Deleted flag in one mailbox only (RFC 9051 section 2.3.2)."""
    mailbox = account.edit_existing_mailbox(membership.mailbox)
    mailbox.deleted_messages += deleted - membership.deleted
    membership.deleted = deleted
    _touch(account, mailbox, message, membership)


def _touch(
    account: AccountChange,
    mailbox: record_pb2.MailboxRecord,
    message: record_pb2.MessageRecord,
    membership: record_pb2.MembershipRecord,
) -> None:
    """Record in a mailbox that a message changed at the command's MODSEQ (RFC 7162)."""
    number, modseq = mailbox.mailbox, account.modseq
    changes_rows.record_changed(
        account.txn,
        account.prefix,
        number,
        membership.uid,
        message.message,
        membership.modseq,
        modseq,
    )
    membership.modseq = mailbox.highest_modseq = modseq
    account.record_updated(_MAILBOX, number)


def _adjust_keyword_counts(
    account: AccountChange, mailbox: int, keywords: Iterable[str], delta: int
) -> None:
    for keyword in sorted(keywords):
        key = keys.keyword(account.prefix, mailbox, keyword.encode())
        row = account.txn.edit_or_create(key, record_pb2.KeywordRecord)
        row.messages += delta
        if not row.messages:
            account.txn.delete(key)
