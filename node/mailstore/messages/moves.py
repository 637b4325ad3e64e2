"""The UpdateMemberships, MoveMessages and CopyMessages commands.

All memberships of a message change within one command, so a reader sees either the old or the new
set of mailboxes. A move can neither lose nor duplicate a message.
"""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts.account_change import AccountChange, open_account
from mailraft.node.mailstore.errors import MailstoreError, bad_field_error, check_reply_size
from mailraft.node.mailstore.messages import blobs, memberships, messages, selection
from mailraft.node.mailstore.messages.keywords import is_modified_since
from mailraft.node.mailstore.messages.selection import SelectedMessage
from mailraft.node.mailstore.queries import changes_rows
from mailraft.node.mailstore.rights.delegate import restrict_keywords, rights_missing_error
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import error_pb2

# This factor lets a full account copy all its messages to the trash. Changing it changes the
# meaning of existing log entries.
EXCEEDED_QUOTA_FACTOR = 2


def update(context: CommandContext, command: command_pb2.UpdateMemberships) -> command_pb2.Reply:
    """Add messages to mailboxes, remove them from mailboxes, and change their flags and keywords.

    The entire command is rejected if it would leave a message in no mailbox.
    """
    account = open_account(context, command)
    added = messages.resolve_targets(account, command.add) if command.add else []
    removed = {account.read_mailbox(number).mailbox for number in command.remove}
    deleted_flags = {
        account.read_mailbox(mark.mailbox).mailbox: mark.deleted for mark in command.deleted
    }
    if any(mailbox.mailbox in removed for mailbox in added):
        raise bad_field_error("remove_mailbox_ids: a mailbox cannot be both added and removed")
    added_keywords = set(rules.normalize_keywords(command.add_keywords))
    removed_keywords = set(rules.normalize_keywords(command.remove_keywords))
    if added_keywords & removed_keywords:
        raise bad_field_error("add_keywords: a keyword cannot be both added and removed")
    selected = selection.select(account, command.messages)
    outcome = command_pb2.ChangeOutcome(
        not_found=selected.not_found, resume_uid=selected.resume_uid
    )
    for selected_message in selected.found:
        if is_modified_since(selected_message, command):
            outcome.modified.add(message=selected_message.message.message, uid=selected_message.uid)
            continue
        message = _update_one(account, selected_message, added, removed, deleted_flags)
        message = _update_keywords(account, message, added_keywords, removed_keywords)
        outcome.changed.add(
            message=message.message,
            modseq=message.modseq,
            uid=selected_message.uid,
            memberships=messages.to_stored_memberships(account, message),
        )
    state = account.close()
    check_reply_size(outcome)
    return command_pb2.Reply(format=rules.FORMAT, changed=outcome, state=state)


def move(context: CommandContext, command: command_pb2.MoveMessages) -> command_pb2.Reply:
    """Move messages to another mailbox (RFC 6851). The Deleted flag is not carried over."""
    account = open_account(context, command)
    target = account.edit_target_mailbox(command.target)
    selected = selection.select(account, command.messages)
    if command.messages.is_thread and not command.source:
        return _move_thread(account, command, selected.found, target)
    source = selected.mailbox or account.read_mailbox(command.source).mailbox
    if selected.mailbox and command.source not in {0, selected.mailbox}:
        raise bad_field_error("source_mailbox_id: must be the mailbox that the UIDs refer to")
    outcome = command_pb2.MapOutcome(not_found=selected.not_found, resume_uid=selected.resume_uid)
    outcome.resume_message = command.messages.resume_message
    by_source_uid: list[tuple[int, SelectedMessage]] = []
    for selected_message in selected.found:
        membership = memberships.find(selected_message.message, source)
        if membership is None:
            outcome.not_found.append(selected_message.message.message)
        else:
            by_source_uid.append((membership.uid, selected_message))
    # Assign the target's UIDs in the order of the source's UIDs.
    by_source_uid.sort(key=lambda pair: pair[0])
    for uid, selected_message in by_source_uid:
        membership = memberships.find(selected_message.message, target.mailbox)
        new_message = 0
        if source != target.mailbox:
            message = selection.edit(account, selected_message.message.message)
            membership = memberships.find(message, target.mailbox)
            source_membership = memberships.find(message, source)
            assert source_membership is not None
            memberships.leave(account, message, source_membership)
            if not message.memberships:
                _drop_forbidden_keywords(account, message, target)
            if membership is None:
                membership = memberships.join(account, target, message)
            elif command.duplicate:
                # The number of memberships stays the same, which bounds the excess over the quota.
                duplicate = _duplicate(
                    account, message, target, record_original=True, quota_factor=None
                )
                membership, new_message = duplicate.memberships[0], duplicate.message
            account.record_message_updated(message)
        assert membership is not None
        _add_mapping(outcome, selected_message, uid, target, membership, new_message)
    return command_pb2.Reply(format=rules.FORMAT, mapped=outcome, state=account.close())


def copy(context: CommandContext, command: command_pb2.CopyMessages) -> command_pb2.Reply:
    """Copy messages to a mailbox.

    By default each message gains a membership in the target. With `command.duplicate`, each copy is
    a new message that shares the body of the original.
    """
    account = open_account(context, command)
    target = account.edit_target_mailbox(command.target)
    selected = selection.select(account, command.messages)
    outcome = command_pb2.MapOutcome(not_found=selected.not_found, resume_uid=selected.resume_uid)
    for selected_message in selected.found:
        if command.duplicate:
            message = _duplicate(
                account,
                selected_message.message,
                target,
                record_original=command.record_original,
                quota_factor=EXCEEDED_QUOTA_FACTOR if command.exceed_quota else 1,
            )
            _add_mapping(
                outcome,
                selected_message,
                selected_message.uid,
                target,
                message.memberships[0],
                message.message,
            )
            continue
        membership = memberships.find(selected_message.message, target.mailbox)
        if membership is None:
            message = selection.edit(account, selected_message.message.message)
            membership = memberships.join(account, target, message)
            account.record_message_updated(message)
        _add_mapping(outcome, selected_message, selected_message.uid, target, membership)
    return command_pb2.Reply(format=rules.FORMAT, mapped=outcome, state=account.close())


def _move_thread(
    account: AccountChange,
    command: command_pb2.MoveMessages,
    found: list[SelectedMessage],
    target: record_pb2.MailboxRecord,
) -> command_pb2.Reply:
    """Move the messages of a thread out of several mailboxes."""
    sources = set(command.thread_sources) - {target.mailbox}
    outcome = command_pb2.MapOutcome(resume_message=command.messages.resume_message)
    for selected in found:
        current = selected.message.memberships
        left = [(each.mailbox, each.uid) for each in current if each.mailbox in sources]
        if not left:  # The message was moved after the leader had selected it.
            continue
        message = _update_one(account, selected, [target], sources, {})
        for mailbox, uid in left:
            changes_rows.identify_vanished(
                account.txn, account.prefix, mailbox, uid, message.message, account.modseq
            )
        membership = memberships.find(message, target.mailbox)
        assert membership is not None
        _add_mapping(outcome, selected, 0, target, membership)
    return command_pb2.Reply(format=rules.FORMAT, mapped=outcome, state=account.close())


def _update_one(
    account: AccountChange,
    selected: SelectedMessage,
    added: list[record_pb2.MailboxRecord],
    removed: set[int],
    deleted_flags: dict[int, bool],
) -> record_pb2.MessageRecord:
    current_flags = {
        membership.mailbox: membership.deleted for membership in selected.message.memberships
    }
    joins = [mailbox for mailbox in added if mailbox.mailbox not in current_flags]
    leaves = [number for number in current_flags if number in removed]
    remaining = current_flags.keys() - removed | {
        mailbox.mailbox for mailbox in added
    }  # tidy: a plain dict
    if not remaining:
        raise MailstoreError(
            error_pb2.ERROR_REASON_LAST_MEMBERSHIP, "the change would leave a message in no mailbox"
        )
    # A new membership starts without the Deleted flag.
    marked = [
        n
        for n in sorted(deleted_flags)
        if n in remaining and deleted_flags[n] != current_flags.get(n, False)
    ]
    if not (joins or leaves or marked):
        return selected.message
    message = selection.edit(account, selected.message.message)
    for number in leaves:
        membership = memberships.find(message, number)
        assert membership is not None
        memberships.leave(account, message, membership)
    if not message.memberships:
        for mailbox in joins:
            _drop_forbidden_keywords(account, message, mailbox)
    for mailbox in joins:
        memberships.join(account, mailbox, message)
    for number in marked:
        membership = memberships.find(message, number)
        assert membership is not None
        memberships.set_deleted(account, message, membership, deleted=deleted_flags[number])
    account.record_message_updated(message)
    return message


def _update_keywords(
    account: AccountChange, message: record_pb2.MessageRecord, added: set[str], removed: set[str]
) -> record_pb2.MessageRecord:
    before = set(message.keywords)
    if added <= before and removed.isdisjoint(before):
        return message
    after = sorted((before - removed) | added)
    rules.check_keyword_count(len(after))
    if (delegate := account.context.delegate) is not None:
        mask = delegate.get_message_rights(message)
        if restrict_keywords(mask, after, message.keywords) != after:
            raise rights_missing_error("the principal may not change one of these keywords")
    message = selection.edit(account, message.message)
    memberships.set_keywords(account, message, after)
    account.record_message_updated(message)
    return message


def _duplicate(
    account: AccountChange,
    message: record_pb2.MessageRecord,
    target: record_pb2.MailboxRecord,
    *,
    record_original: bool,
    quota_factor: int | None,
) -> record_pb2.MessageRecord:
    duplicate = record_pb2.MessageRecord()
    duplicate.CopyFrom(message)
    del duplicate.memberships[:]
    _drop_forbidden_keywords(account, duplicate, target)
    if record_original:
        duplicate.original_message = message.original_message or message.message
    body = blobs.resolve_stored_body(account.txn, account.prefix, message.body)
    messages.add(account, duplicate, body, [target], quota_factor=quota_factor)
    return duplicate


def _drop_forbidden_keywords(
    account: AccountChange, message: record_pb2.MessageRecord, target: record_pb2.MailboxRecord
) -> None:
    """Remove the keywords that a delegate may not set in `target` from a message in no mailbox."""
    if (delegate := account.context.delegate) is not None:
        mask = delegate.get_rights(target.mailbox)
        message.keywords[:] = restrict_keywords(mask, message.keywords)


def _add_mapping(
    outcome: command_pb2.MapOutcome,
    selected: SelectedMessage,
    source_uid: int,
    target: record_pb2.MailboxRecord,
    membership: record_pb2.MembershipRecord,
    new_message: int = 0,
) -> None:
    outcome.mapped.add(
        message=selected.message.message,
        source_uid=source_uid,
        mailbox=target.mailbox,
        uid_validity=target.uid_validity,
        uid=membership.uid,
        new_message=new_message,
    )
