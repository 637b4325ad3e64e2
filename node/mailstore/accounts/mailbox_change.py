"""The UpdateMailbox and DeleteMailbox commands.

A mailbox is identified by its number, and its name is a separate row under the key (parent, name).
A rename therefore moves a single row. Child mailboxes need no update, because they refer to their
parent by number.
"""

from __future__ import annotations

from itertools import islice

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import mailbox_tombstones
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.accounts.attributes import update_attributes
from mailraft.node.mailstore.errors import (
    MailstoreError,
    bad_field_error,
    limit_reached_error,
    mailbox_not_found_error,
)
from mailraft.node.mailstore.maintenance import retention, task_queue
from mailraft.node.mailstore.messages import expunge, memberships
from mailraft.node.mailstore.queries import changes_rows
from mailraft.node.mailstore.rights import commands as grant_commands
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import common_pb2, error_pb2
from mailraft.wire.reserved_attributes import MAILBOX_KINDS

_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX
_TOP_LEVEL = 0  # The parent number of top-level mailboxes.
_NO_ROLE = common_pb2.MAILBOX_ROLE_UNSPECIFIED
_INBOX = common_pb2.MAILBOX_ROLE_INBOX
# An imported UIDVALIDITY above this value does not advance the account's counter, because too few
# values would remain for future mailboxes.
_UID_VALIDITY_FOLLOWED_MAX = rules.UINT32_MAX - 2**24


def update(context: CommandContext, command: command_pb2.UpdateMailbox) -> command_pb2.Reply:
    """Update the mailbox properties that are set in the command. Existing UIDs do not change."""
    account = open_account(context, command)
    mailbox = account.edit_existing_mailbox(command.mailbox)
    if command.HasField("if_object"):
        account.check_etag(command.if_object, mailbox.object_modseq, "mailbox")
    if command.modseq_floor:
        account.raise_modseq_above(command.modseq_floor)
        mailbox.highest_modseq = account.modseq
    if command.HasField("parent") or command.HasField("name"):
        _rename_or_move(account, mailbox, command)
    if command.HasField("role") and command.role != mailbox.role:
        _set_role(account, mailbox, command.role)
        # Choosing an old folder as the Trash must not expunge its messages at once.
        mailbox.role_changed_ms = context.now_ms if command.record_role_change else 0
    if command.HasField("subscribed"):
        mailbox.subscribed = command.subscribed
    if command.HasField("sort_order"):
        mailbox.sort_order = command.sort_order
    if command.set_attributes:
        update_attributes(context, MAILBOX_KINDS, mailbox, command)
    if command.set_retention:
        rule = command.retention if command.HasField("retention") else None
        retention.set_rule(account, mailbox, rule)
    if command.uid_validity not in (0, mailbox.uid_validity):
        _adopt_uid_validity(account, mailbox, command.uid_validity)
    mailbox.uid_next = max(mailbox.uid_next, command.uid_next)
    mailbox.object_modseq = account.modseq
    account.record_updated(_MAILBOX, mailbox.mailbox)
    state = account.close()
    return command_pb2.Reply(format=rules.FORMAT, mailbox=mailbox, state=state)


def _adopt_uid_validity(
    account: AccountChange, mailbox: record_pb2.MailboxRecord, uid_validity: int
) -> None:
    """Give a mailbox the UIDVALIDITY that it had on the server from which it is imported.

    The account's counter is advanced, because a later mailbox with the same name must get a higher
    value.
    """
    if mailbox.uid_next > 1:
        raise MailstoreError(
            error_pb2.ERROR_REASON_MAILBOX_NOT_EMPTY,
            "UIDVALIDITY cannot be changed because the mailbox has already assigned UIDs",
        )
    mailbox.uid_validity = uid_validity
    if account.record.last_uid_validity < uid_validity <= _UID_VALIDITY_FOLLOWED_MAX:
        account.record.last_uid_validity = uid_validity


def claim_name(account: AccountChange, parent: int, name: bytes, number: int) -> None:
    """Register a mailbox name under `parent`, or raise MAILBOX_EXISTS if a sibling has it."""
    key = keys.mailbox_name(account.prefix, parent, name)
    if account.txn.get(key) is not None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_MAILBOX_EXISTS,
            "a mailbox with this name already exists under the same parent",
        )
    account.txn.put(key, keys.U32.pack(number))


def claim_role(account: AccountChange, role: int, number: int) -> None:
    """Assign a special-use role to a mailbox, or raise MAILBOX_ROLE_EXISTS if it is taken.

    At most one mailbox of an account has each role (RFC 8621 section 2).
    """
    key = keys.mailbox_role(account.prefix, role)
    if account.txn.get(key) is not None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_MAILBOX_ROLE_EXISTS, "another mailbox already has this role"
        )
    account.txn.put(key, keys.U32.pack(number))


def check_child_depth(account: AccountChange, parent: int, moved: int = 0) -> int:
    """Return the depth that a child of `parent` has in the mailbox tree (1 at the top level).

    `moved` is the mailbox that is being moved there, if any. Raises BAD_FIELD if it is `parent` or
    an ancestor of `parent`, and LIMIT_REACHED if the tree would be too deep.
    """
    depth = 1
    while parent != _TOP_LEVEL:
        if parent == moved:
            raise bad_field_error(
                "parent_id: a mailbox cannot be moved under itself or one of its descendants"
            )
        key = keys.mailbox_record(account.prefix, parent)
        mailbox = account.txn.read(key, record_pb2.MailboxRecord)
        if mailbox is None:
            raise mailbox_not_found_error("the parent mailbox does not exist")
        parent = mailbox.parent
        depth += 1
        if depth > rules.MAILBOX_DEPTH_MAX:
            raise limit_reached_error("levels of nested mailboxes", rules.MAILBOX_DEPTH_MAX)
    return depth


def _rename_or_move(
    account: AccountChange, mailbox: record_pb2.MailboxRecord, command: command_pb2.UpdateMailbox
) -> None:
    parent = command.parent if command.HasField("parent") else mailbox.parent
    name = command.name if command.HasField("name") else mailbox.name
    encoded = rules.encode_mailbox_name(name)
    if (parent, name) == (mailbox.parent, mailbox.name):
        return
    if parent != mailbox.parent:
        depth = check_child_depth(account, parent, mailbox.mailbox)
        _check_height(account, mailbox.mailbox, rules.MAILBOX_DEPTH_MAX - depth)
    claim_name(account, parent, encoded, mailbox.mailbox)
    _drop_name(account, mailbox)
    mailbox.parent, mailbox.name = parent, name


def _check_height(account: AccountChange, number: int, levels: int) -> None:
    """Raise LIMIT_REACHED if a mailbox has more than `levels` levels of descendants.

    Each descendant is visited once, so the limit on mailboxes per account bounds the work.
    """
    level = [number]
    while level := [child for each in level for child in _list_children(account, each)]:
        levels -= 1
        if levels < 0:
            raise limit_reached_error("levels of nested mailboxes", rules.MAILBOX_DEPTH_MAX)


def _list_children(account: AccountChange, number: int, count: int | None = None) -> list[int]:
    start = keys.mailbox_name(account.prefix, number)
    rows = account.txn.scan(start, keys.prefix_end(start))
    return [int.from_bytes(value) for _, value in islice(rows, count)]


def _drop_name(account: AccountChange, mailbox: record_pb2.MailboxRecord) -> None:
    name = mailbox.name.encode()
    account.txn.delete(keys.mailbox_name(account.prefix, mailbox.parent, name))


def _set_role(account: AccountChange, mailbox: record_pb2.MailboxRecord, role: int) -> None:
    if mailbox.role == _INBOX:
        raise bad_field_error("role: the role of the INBOX cannot be changed")
    if role != _NO_ROLE:
        claim_role(account, role, mailbox.mailbox)
    if mailbox.role != _NO_ROLE:
        account.txn.delete(keys.mailbox_role(account.prefix, mailbox.role))
    mailbox.role = role


# ---- Deleting mailboxes --------------------------------------------------------------------------


def delete(context: CommandContext, command: command_pb2.DeleteMailbox) -> command_pb2.Reply:
    """Delete a mailbox, which immediately disappears for all readers.

    If the mailbox has more messages than one command can remove, a maintenance task removes the
    rest.
    """
    account = open_account(context, command)
    mailbox = account.edit_existing_mailbox(command.mailbox)
    if mailbox.role == _INBOX:
        raise bad_field_error("mailbox_id: the INBOX cannot be deleted")
    if command.HasField("if_object"):
        account.check_etag(command.if_object, mailbox.object_modseq, "mailbox")
    if _list_children(account, mailbox.mailbox, 1):
        raise MailstoreError(
            error_pb2.ERROR_REASON_MAILBOX_HAS_CHILDREN, "the mailbox has child mailboxes"
        )
    ignored_messages = mailbox.deleted_messages if command.ignore_deleted else 0
    if mailbox.total_messages > ignored_messages and not command.force:
        raise MailstoreError(
            error_pb2.ERROR_REASON_MAILBOX_NOT_EMPTY, "the mailbox still contains messages"
        )
    if command.keep_tombstone:
        mailbox_tombstones.store(account, mailbox)
    prefix = account.prefix
    _drop_name(account, mailbox)
    if mailbox.role != _NO_ROLE:
        context.txn.delete(keys.mailbox_role(prefix, mailbox.role))
    retention.set_rule(account, mailbox, None, keep_window=True)
    context.txn.delete(keys.mailbox_record(prefix, mailbox.mailbox))
    context.txn.put(keys.deleted_mailbox_record(prefix, mailbox.mailbox), mailbox)
    account.record.mailbox_count -= 1
    account.record.doomed_mailboxes += 1
    account.record_destroyed(_MAILBOX, mailbox.mailbox)
    grant_commands.delete_grants(account, mailbox.mailbox)
    limit = rules.MESSAGES_PER_COMMAND_MAX
    step = limit if mailbox.total_messages <= limit else context.step_messages
    if clear(account, mailbox.mailbox, step):
        task_queue.enqueue(
            context.txn, task_queue.NOW, task_queue.CLEAR_MAILBOX, prefix, mailbox.mailbox
        )
    state = account.close()
    return command_pb2.Reply(format=rules.FORMAT, deleted=command_pb2.DeleteOutcome(), state=state)


def clear(account: AccountChange, number: int, limit: int) -> bool:
    """Remove up to `limit` messages from a deleted mailbox, and return whether more remain.

    The counters and change rows of the mailbox are not maintained, because no call can read them.
    """
    txn, prefix = account.txn, account.prefix
    deleted = txn.read(keys.deleted_mailbox_record(prefix, number), record_pb2.MailboxRecord)
    assert deleted is not None, "only a deleted mailbox is cleared"
    account.former_roles[number] = deleted.role
    start = keys.uid_mailbox(prefix, number)
    for count, (_, value) in enumerate(txn.scan(start, keys.prefix_end(start))):
        if count >= limit:
            return True
        _remove_message(account, number, int(keys.U64.unpack(value)[0]))
    changes_rows.delete_all(txn, prefix, number)
    keyword_prefix = keys.keyword(prefix, number)
    txn.delete_range(keyword_prefix, keys.prefix_end(keyword_prefix))
    txn.delete(keys.deleted_mailbox_record(prefix, number))
    account.record.doomed_mailboxes -= 1
    return False


def _remove_message(account: AccountChange, mailbox: int, number: int) -> None:
    key = keys.message_record(account.prefix, number)
    message = account.txn.edit(key, record_pb2.MessageRecord)
    assert message is not None, f"the UID index refers to missing message {number}"
    account.remember_mark(message)
    snapshot = record_pb2.MessageRecord()
    snapshot.CopyFrom(message)
    membership = memberships.find(message, mailbox)
    assert membership is not None
    memberships.drop_index(account, message, membership)
    account.record_removal(number, mailbox)
    message.memberships.remove(membership)
    if message.memberships:
        account.record_message_updated(message)
    else:
        expunge.destroy(account, snapshot)
