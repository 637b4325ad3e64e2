"""The rights that each command needs from a delegate. A command without a rule is denied.

The rules run before the command, so no other error can reveal a hidden mailbox. What depends on
the single message is decided by the command itself, from `CommandContext.delegate`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from mailraft.internal.v1 import command_pb2 as pb
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import (
    WHOLE_ACCOUNT,
    Delegate,
    get_keyword_right,
    hidden_mailbox_error,
    owner_only_error,
    restrict_keywords,
    rights_missing_error,
)
from mailraft.node.mailstore.transaction import CommandContext, Transaction
from mailraft.v1 import common_pb2
from mailraft.wire import documents, rights
from mailraft.wire.data_kinds import DelegateAccess

_REMOVE = rights.READ | rights.MARK_DELETED | rights.EXPUNGE
_INBOX = pb.Target(role=common_pb2.MAILBOX_ROLE_INBOX)
_RENAME_FIELDS = frozenset({"account_id", "mailbox", "parent", "name", "if_object", "if_in_state"})


class _WriteScope(NamedTuple):
    delegate: Delegate
    txn: Transaction
    prefix: bytes

    def require_target(self, target: pb.Target) -> int:
        """Return the number of a mailbox into which the delegate may insert messages."""
        number = target.mailbox
        if target.HasField("role"):
            stored = self.txn.get(keys.mailbox_role(self.prefix, target.role))
            number = int.from_bytes(stored or b"")
        if not number:
            raise hidden_mailbox_error()
        self.delegate.require(number, rights.INSERT)
        return number

    def require_selection(self, selection: pb.Selection, needed: int = rights.READ) -> None:
        """Check a selection by UID. A selection by ID omits the unreadable messages instead."""
        if selection.HasField("uids"):
            self.delegate.require(selection.uids.mailbox, needed)


def check_action(action: str) -> None:
    """Raise RIGHTS_MISSING unless a delegate can ever run a command with this action."""
    if action not in _RULES:
        raise owner_only_error("make this change")


def authorize(context: CommandContext, command: pb.Command, action: str) -> CommandContext:
    """Check the rights of a command's delegate, if any, and return the context to run it in.

    Flags that the delegate may not set are removed from the command (RFC 4314 section 4).
    """
    if not command.grantee_ids:
        return context
    arguments = getattr(command, action)
    queries.get_account(context.txn, arguments.account_id)
    prefix = account_key_prefix(arguments.account_id)
    load = Delegate.load if command.close_disabled_team else Delegate.load_granted
    delegate = load(context.txn, prefix, command.grantee_ids)
    _RULES[action](_WriteScope(delegate, context.txn, prefix), arguments)
    delegate.require_any_grant()
    return context._replace(delegate=delegate)


def _check_append(scope: _WriteScope, command: pb.Append) -> None:
    for item in command.items:
        mailboxes = map(scope.require_target, item.targets or [_INBOX])
        mask = scope.delegate.get_common_rights(mailboxes)
        item.keywords[:] = restrict_keywords(mask, rules.normalize_keywords(item.keywords))
        item.deleted &= bool(mask & rights.MARK_DELETED)
        if item.HasField("blob"):
            scope.delegate.require_blob(scope.txn, scope.prefix, item.blob.index, item.blob.ordinal)
        if item.uid:
            raise owner_only_error("choose the UID of a message")
    if command.ignore_quota or command.quota_grace_bytes:
        raise owner_only_error("exceed the quota")
    if command.HasField("replaced_message"):
        replaced = pb.Selection(messages=[command.replaced_message])
        _check_expunge(scope, pb.ExpungeMessages(account_id=command.account_id, messages=replaced))
    if command.is_submission:
        if not scope.delegate.has(WHOLE_ACCOUNT, rights.SEND_AS):
            raise rights_missing_error("the principal lacks send_as in this account")
        return
    for change in command.document_changes:
        if documents.get_kind(change.name).delegate_access is not DelegateAccess.APPEND:
            raise owner_only_error(
                f"append with documents outside {documents.PENDING_MOVES.prefix}"
            )


def _check_upload(
    scope: _WriteScope, command: pb.BeginUpload | pb.UploadPart | pb.DropUpload
) -> None:
    if not scope.delegate.unite_rights() & rights.INSERT:
        raise rights_missing_error('an upload needs the right "i" in a mailbox of the account')
    if isinstance(command, pb.BeginUpload) and command.ignore_quota:
        raise owner_only_error("exceed the quota")


def _check_modify_keywords(scope: _WriteScope, command: pb.ModifyKeywords) -> None:
    delegate, selection = scope.delegate, command.messages
    scope.require_selection(selection)
    requested = rights.SEEN | rights.WRITE if command.replace else 0
    for keyword in (*command.add, *command.remove):
        requested |= get_keyword_right(keyword.lower())
    if command.HasField("deleted"):
        requested |= rights.MARK_DELETED
    by_uid = selection.HasField("uids")
    mask = delegate.get_rights(selection.uids.mailbox) if by_uid else delegate.unite_rights()
    if requested and not requested & mask:
        raise rights_missing_error("the principal may change none of these flags")
    if not mask & rights.MARK_DELETED:
        command.ClearField("deleted")


def _check_update_memberships(scope: _WriteScope, command: pb.UpdateMemberships) -> None:
    scope.require_selection(command.messages)
    for target in command.add:
        scope.require_target(target)
    for mailbox in command.remove:
        scope.delegate.require(mailbox, _REMOVE)
    for mark in command.deleted:
        scope.delegate.require(mark.mailbox, rights.READ | rights.MARK_DELETED)


def _check_move(scope: _WriteScope, command: pb.MoveMessages) -> None:
    sources = [command.messages.uids.mailbox or command.source]
    if command.messages.is_thread and not command.source:
        sources = command.thread_sources[:]
    for mailbox in sources:
        scope.delegate.require(mailbox, _REMOVE)
    scope.require_target(command.target)


def _check_copy(scope: _WriteScope, command: pb.CopyMessages) -> None:
    scope.require_selection(command.messages)
    scope.require_target(command.target)


def _check_expunge(scope: _WriteScope, command: pb.ExpungeMessages) -> None:
    needed = rights.READ | rights.EXPUNGE if command.only_deleted else _REMOVE
    scope.require_selection(command.messages, needed)
    messages, _ = queries.get_messages(scope.txn, command.account_id, command.messages.messages)
    for message in filter(scope.delegate.can_read, messages):
        if _REMOVE & ~scope.delegate.get_message_rights(message):
            raise rights_missing_error(
                'an expunge by ID needs the rights "rte" in every mailbox of the message'
            )


def _check_create_mailbox(scope: _WriteScope, command: pb.CreateMailbox) -> None:
    scope.delegate.require(command.parent, rights.CREATE)
    # A role would attract the owner's mail, such as sent messages, to the delegate's mailbox.
    if command.role or command.attributes or command.HasField("retention"):
        raise owner_only_error("set the role, attributes or retention of a mailbox")


def _check_update_mailbox(scope: _WriteScope, command: pb.UpdateMailbox) -> None:
    scope.delegate.require(command.mailbox, rights.DELETE)
    if any(field.name not in _RENAME_FIELDS for field, _ in command.ListFields()):
        raise owner_only_error("change more than the name and the parent of a mailbox")
    mailbox = queries.get_mailbox(scope.txn, command.account_id, command.mailbox)
    if mailbox.role == common_pb2.MAILBOX_ROLE_INBOX:
        raise owner_only_error("rename the INBOX")
    if command.HasField("parent") and command.parent != mailbox.parent:
        scope.delegate.require(command.parent, rights.CREATE)
    elif not scope.delegate.has(mailbox.parent, rights.CREATE):
        raise rights_missing_error('the principal lacks the right "k" in the parent mailbox')


def _check_delete_mailbox(scope: _WriteScope, command: pb.DeleteMailbox) -> None:
    scope.delegate.require(command.mailbox, rights.DELETE)


def _check_set_rights(scope: _WriteScope, command: pb.SetRights) -> None:
    for change in command.changes:
        scope.delegate.require(change.mailbox, rights.ADMINISTER)
        if change.add & rights.SEND_AS:
            raise owner_only_error("grant send_as")


def _check_write_documents(scope: _WriteScope, command: pb.WriteDocuments) -> None:
    kinds = (documents.get_kind(each.name) for each in command.document_changes)
    scope.delegate.require_documents(kinds)


_RULES: Mapping[str, Callable[[_WriteScope, Any], None]] = {
    "append": _check_append,
    "begin_upload": _check_upload,
    "upload_part": _check_upload,
    "drop_upload": _check_upload,
    "modify_keywords": _check_modify_keywords,
    "update_memberships": _check_update_memberships,
    "move_messages": _check_move,
    "copy_messages": _check_copy,
    "expunge_messages": _check_expunge,
    "create_mailbox": _check_create_mailbox,
    "update_mailbox": _check_update_mailbox,
    "delete_mailbox": _check_delete_mailbox,
    "set_rights": _check_set_rights,
    "write_documents": _check_write_documents,
}
