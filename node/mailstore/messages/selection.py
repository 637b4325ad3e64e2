"""Finds the messages that a command selects by id or by UID."""

from __future__ import annotations

from dataclasses import dataclass, field

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules, uid_sets
from mailraft.node.mailstore.accounts.account_change import AccountChange
from mailraft.node.mailstore.errors import bad_field_error, limit_reached_error
from mailraft.node.mailstore.messages import memberships
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.queries.marked_messages import is_marked


@dataclass(frozen=True, slots=True)
class SelectedMessage:
    """A message that a command selected, in its state before the command.

    `uid` and `membership` are set only if the message was selected by UID.
    """

    # This record is shared. Use edit() to get one that can be modified.
    message: record_pb2.MessageRecord
    uid: int = 0
    membership: record_pb2.MembershipRecord | None = None

    @property
    def modseq(self) -> int:
        """The MODSEQ that `unchanged_since` is compared with.

        This is the membership's MODSEQ for a selection by UID, and otherwise the message's.
        """
        return self.message.modseq if self.membership is None else self.membership.modseq


@dataclass(slots=True)
class SelectedMessages:
    found: list[SelectedMessage] = field(default_factory=list)
    not_found: list[int] = field(default_factory=list)
    mailbox: int = 0  # For a selection by UID, the mailbox that the UIDs refer to.
    resume_uid: int = 0  # For a selection by UID, the first UID beyond the command's limit, or 0.


def select(account: AccountChange, requested: command_pb2.Selection) -> SelectedMessages:
    """Return up to 1,000 messages that a command selects by message number or by UID.

    A selection by number keeps the requested order and reports missing messages in `not_found`. A
    selection by UID is in UID order and ignores missing UIDs (RFC 9051 section 6.4.9).
    """
    if requested.HasField("uids"):
        if requested.messages:
            raise bad_field_error("messages: select either by id or by UID, not both")
        return _select_by_uid(account, requested.uids)
    if len(requested.messages) > rules.MESSAGES_PER_COMMAND_MAX:
        raise limit_reached_error("messages", rules.MESSAGES_PER_COMMAND_MAX)
    if len(set(requested.messages)) != len(requested.messages):
        raise bad_field_error("messages: must not contain duplicates")
    selection, delegate = SelectedMessages(), account.context.delegate
    for number in requested.messages:
        message = read(account, number)
        if message is None or (delegate is not None and not delegate.can_read(message)):
            selection.not_found.append(number)
        else:
            selection.found.append(SelectedMessage(message))
    return selection


def read(account: AccountChange, number: int) -> record_pb2.MessageRecord | None:
    """Return a message record that must not be modified.

    Returns None if the message does not exist or is only in deleted mailboxes.
    """
    key = keys.message_record(account.prefix, number)
    message = account.txn.read(key, record_pb2.MessageRecord)
    if message is None or not account.deleted_mailboxes:
        return message
    is_visible = any(each.mailbox not in account.deleted_mailboxes for each in message.memberships)
    return edit(account, number) if is_visible else None


def edit(account: AccountChange, number: int) -> record_pb2.MessageRecord:
    """Return a selected message's record for editing in place.

    Any memberships in deleted mailboxes are removed from the record first.
    """
    key = keys.message_record(account.prefix, number)
    message = account.txn.edit(key, record_pb2.MessageRecord)
    assert message is not None, f"selected message {number} is missing"
    account.remember_mark(message)
    if account.deleted_mailboxes:
        for membership in [
            each for each in message.memberships if each.mailbox in account.deleted_mailboxes
        ]:
            memberships.drop_index(account, message, membership)
            message.memberships.remove(membership)
            if account.context.record_marks and is_marked(message):
                # The task that clears the mailbox will no longer find and report this message.
                account.record_updated(record_pb2.OBJECT_KIND_MESSAGE, number)
    return message


def _select_by_uid(account: AccountChange, requested: command_pb2.UidSelection) -> SelectedMessages:
    queries.check_uid_validity(account.read_mailbox(requested.mailbox), requested.uid_validity)
    try:
        pairs = uid_sets.parse_range_list(requested.ranges, rules.UID_PAIRS_PER_COMMAND_MAX)
    except ValueError as error:
        raise bad_field_error(f"ranges: {error}") from None
    selection = SelectedMessages(mailbox=requested.mailbox)
    for first, last in pairs:
        rows = queries.scan_uids(account.txn, account.prefix, requested.mailbox, first, last)
        for uid, stored in rows:
            if len(selection.found) >= rules.MESSAGES_PER_COMMAND_MAX:
                selection.resume_uid = uid
                return selection
            number = int.from_bytes(stored)
            message = read(account, number)
            assert message is not None, f"UID {uid} refers to missing message {number}"
            membership = memberships.find(message, requested.mailbox)
            assert membership is not None, f"message {number} has no membership for UID {uid}"
            selection.found.append(SelectedMessage(message, uid, membership))
    return selection
