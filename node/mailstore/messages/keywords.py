"""The ModifyKeywords command, which changes the flags and keywords of messages.

It implements STORE (RFC 9051 section 6.4.6) with UNCHANGEDSINCE (RFC 7162 section 3.1.3).
"""

from __future__ import annotations

from dataclasses import dataclass

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.errors import bad_field, check_reply
from mailraft.node.mailstore.messages import memberships, selection
from mailraft.node.mailstore.messages.selection import Selected
from mailraft.node.mailstore.transaction import Context


@dataclass(frozen=True, slots=True)
class _Edit:
    """The keyword change to apply to each selected message.

    Additions and removals are relative, so concurrent changes do not overwrite each other.
    """

    add: frozenset[str]
    remove: frozenset[str]
    replace: tuple[str, ...] | None
    deleted: bool | None

    def keywords(self, before: record_pb2.MessageRecord) -> list[str]:
        if self.replace is not None:
            return list(self.replace)
        after = sorted((set(before.keywords) - self.remove) | self.add)
        rules.check_keyword_count(len(after))
        return after


def modify(context: Context, command: command_pb2.ModifyKeywords) -> command_pb2.Reply:
    """Change the keywords of the selected messages that pass the `unchanged_since` test.

    Messages that fail the test are listed in the reply and do not abort the command. A message that
    already has the requested keywords keeps its MODSEQ.
    """
    edit = _edit_of(command)
    account = open_account(context, command)
    selected = selection.select(account, command.messages)
    outcome = command_pb2.ChangeOutcome(
        not_found=selected.not_found, resume_uid=selected.resume_uid
    )
    for each in selected.found:
        if failed_condition(each, command):
            outcome.modified.add(message=each.message.message, uid=each.uid)
        else:
            _modify_one(account, each, edit, outcome)
    state = account.close()
    check_reply(outcome)
    return command_pb2.Reply(format=rules.FORMAT, changed=outcome, state=state)


def failed_condition(
    each: Selected, command: command_pb2.ModifyKeywords | command_pb2.UpdateMemberships
) -> bool:
    """Return whether a message's MODSEQ is above the command's `unchanged_since`, if set.

    Zero is a valid value of `unchanged_since`.
    """
    return command.HasField("unchanged_since") and each.modseq > command.unchanged_since


def _modify_one(
    account: AccountChange, each: Selected, edit: _Edit, outcome: command_pb2.ChangeOutcome
) -> None:
    message, membership = each.message, each.membership
    after = edit.keywords(message)
    other_keywords = after != list(message.keywords)
    other_deleted = (
        membership is not None and edit.deleted is not None and membership.deleted != edit.deleted
    )
    if other_keywords or other_deleted:
        message = selection.edit(account, message.message)
        membership = None
        if each.membership is not None:
            membership = memberships.find(message, each.membership.mailbox)
        if other_keywords:
            memberships.set_keywords(account, message, after)
        if other_deleted and membership is not None:
            memberships.set_deleted(account, message, membership, deleted=bool(edit.deleted))
        account.message_changed(message)
    outcome.changed.add(
        message=message.message,
        modseq=message.modseq if membership is None else membership.modseq,
        uid=each.uid,
        keywords=message.keywords,
        deleted=membership is not None and membership.deleted,
    )


def _edit_of(command: command_pb2.ModifyKeywords) -> _Edit:
    add, remove = rules.keywords(command.add), rules.keywords(command.remove)
    if set(add) & set(remove):
        raise bad_field("add: a keyword cannot be both added and removed")
    if command.replace and (add or remove):
        raise bad_field("replace: cannot be combined with add or remove")
    deleted = command.deleted if command.HasField("deleted") else None
    if deleted is not None and not command.messages.HasField("uids"):
        raise bad_field("deleted: requires a selection by UID")
    replace = tuple(rules.keywords(command.keywords)) if command.replace else None
    return _Edit(frozenset(add), frozenset(remove), replace, deleted)
