"""The ModifyKeywords command, which changes the flags and keywords of messages.

It implements STORE (RFC 9051 section 6.4.6) with UNCHANGEDSINCE (RFC 7162 section 3.1.3).
"""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.errors import bad_field_error, check_reply_size
from mailraft.node.mailstore.messages import memberships, selection
from mailraft.node.mailstore.messages.selection import SelectedMessage
from mailraft.node.mailstore.rights.delegate import restrict_keywords
from mailraft.node.mailstore.transaction import CommandContext


@dataclass(frozen=True, slots=True)
class _KeywordEdit:
    """The keyword change to apply to each selected message.

    Additions and removals are relative, so concurrent changes do not overwrite each other.
    """

    add: frozenset[str]
    remove: frozenset[str]
    replace: tuple[str, ...] | None
    deleted: bool | None

    def apply_to(self, before: record_pb2.MessageRecord) -> list[str]:
        if self.replace is not None:
            return list(self.replace)
        after = sorted((set(before.keywords) - self.remove) | self.add)
        rules.check_keyword_count(len(after))
        return after


def modify(context: CommandContext, command: command_pb2.ModifyKeywords) -> command_pb2.Reply:
    """Change the keywords of the selected messages that pass the `unchanged_since` test.

    Messages that fail the test are listed in the reply and do not abort the command. A message that
    already has the requested keywords keeps its MODSEQ.
    """
    edit = _parse_edit(command)
    account = open_account(context, command)
    selected = selection.select(account, command.messages)
    outcome = command_pb2.ChangeOutcome(
        not_found=selected.not_found, resume_uid=selected.resume_uid
    )
    outcome.resume_message = command.messages.resume_message
    for selected_message in selected.found:
        if is_modified_since(selected_message, command):
            outcome.modified.add(message=selected_message.message.message, uid=selected_message.uid)
        else:
            _modify_one(account, selected_message, edit, outcome)
    state = account.close()
    check_reply_size(outcome)
    return command_pb2.Reply(format=rules.FORMAT, changed=outcome, state=state)


def is_modified_since(
    selected: SelectedMessage, command: command_pb2.ModifyKeywords | command_pb2.UpdateMemberships
) -> bool:
    """Return whether a message's MODSEQ is above the command's `unchanged_since`, if set.

    Zero is a valid value of `unchanged_since`.
    """
    return command.HasField("unchanged_since") and selected.modseq > command.unchanged_since


def _modify_one(
    account: AccountChange,
    selected: SelectedMessage,
    edit: _KeywordEdit,
    outcome: command_pb2.ChangeOutcome,
) -> None:
    message, membership = selected.message, selected.membership
    after = edit.apply_to(message)
    if (delegate := account.context.delegate) is not None:
        after = restrict_keywords(delegate.get_message_rights(message), after, message.keywords)
        rules.check_keyword_count(len(after))
    keywords_differ = after != list(message.keywords)
    deleted_differs = (
        membership is not None and edit.deleted is not None and membership.deleted != edit.deleted
    )
    if keywords_differ or deleted_differs:
        message = selection.edit(account, message.message)
        membership = None
        if selected.membership is not None:
            membership = memberships.find(message, selected.membership.mailbox)
        if keywords_differ:
            memberships.set_keywords(account, message, after)
        if deleted_differs and membership is not None:
            memberships.set_deleted(account, message, membership, deleted=bool(edit.deleted))
        account.record_message_updated(message)
    outcome.changed.add(
        message=message.message,
        modseq=message.modseq if membership is None else membership.modseq,
        uid=selected.uid,
        keywords=message.keywords,
        deleted=membership is not None and membership.deleted,
    )


def _parse_edit(command: command_pb2.ModifyKeywords) -> _KeywordEdit:
    add, remove = rules.normalize_keywords(command.add), rules.normalize_keywords(command.remove)
    if set(add) & set(remove):
        raise bad_field_error("add: a keyword cannot be both added and removed")
    if command.replace and (add or remove):
        raise bad_field_error("replace: cannot be combined with add or remove")
    deleted = command.deleted if command.HasField("deleted") else None
    if deleted is not None and not command.messages.HasField("uids"):
        raise bad_field_error("deleted: requires a selection by UID")
    replace = tuple(rules.normalize_keywords(command.keywords)) if command.replace else None
    return _KeywordEdit(frozenset(add), frozenset(remove), replace, deleted)
