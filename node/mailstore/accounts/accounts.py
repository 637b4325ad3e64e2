"""The CreateAccount, UpdateAccount and CreateMailbox commands."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import (
    account_delete,
    logins,
    mailbox_change,
    name_pointers,
    tombstones,
)
from mailraft.node.mailstore.accounts.account_change import (
    AccountChange,
    account_key_prefix,
    open_account,
)
from mailraft.node.mailstore.accounts.attributes import build_attributes, update_attributes
from mailraft.node.mailstore.documents.rows import DocumentRows
from mailraft.node.mailstore.errors import MailstoreError, limit_reached_error
from mailraft.node.mailstore.maintenance import retention
from mailraft.node.mailstore.rights import commands as grant_commands
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.v1 import common_pb2, error_pb2
from mailraft.wire.documents import PUSH_SUBSCRIPTIONS, WEB_SESSIONS
from mailraft.wire.reserved_attributes import ACCOUNT_KINDS, MAILBOX_KINDS

_ACCOUNT = record_pb2.OBJECT_KIND_ACCOUNT
_MAILBOX = record_pb2.OBJECT_KIND_MAILBOX

INBOX = 1  # The number of every account's first mailbox.
_NO_ROLE = common_pb2.MAILBOX_ROLE_UNSPECIFIED


def create_account(
    context: CommandContext, command: command_pb2.CreateAccount
) -> command_pb2.Reply:
    """Create an account that contains only an empty INBOX.

    If an account with the same name existed before, the counters start above its last values.
    """
    prefix = account_key_prefix(command.account_id)
    key = keys.account_record(prefix)
    if context.txn.get(key) is not None:
        raise MailstoreError(
            error_pb2.ERROR_REASON_ACCOUNT_EXISTS, "an account with this id already exists"
        )
    alias_key = logins.alias_key(command.account_id)
    alias = context.txn.read(alias_key, record_pb2.AliasRecord)
    if alias is not None and alias.targets[:] != command.replaced_alias_targets[:]:
        raise MailstoreError(
            error_pb2.ERROR_REASON_ACCOUNT_EXISTS, "an alias with this name already exists"
        )
    name_pointers.check_round(context, command.pointer_round)
    tombstone = account_delete.read_tombstone(context.txn, prefix)
    if tombstone is not None:
        tombstones.unarchive(context.txn, prefix)
    if alias is not None:
        context.txn.delete(alias_key)
        # Gateways ignore alias targets that are older than the deletion of an account. Those that
        # have reached the replaced alias must reach this account as well, unless the owner is new.
        if edited := context.txn.edit(keys.tombstone(prefix), record_pb2.AccountTombstone):
            edited.deleted_ms = context.now_ms if command.new_owner else 0
    record = record_pb2.AccountRecord(
        format=rules.FORMAT,
        creation_index=max(context.entry_index, command.first_message),
        created_ms=context.now_ms,
        quota_bytes=command.quota_bytes,
        quota_messages=command.quota_messages,
        next_mailbox=INBOX,
        next_message=max(1, command.first_message),
        attributes=build_attributes(context, ACCOUNT_KINDS, command.attributes),
        undelete_window_ms=command.undelete_window_ms,
        restore_epoch=command.restore_epoch,
        last_uid_validity=command.last_uid_validity,
    )
    first_mailbox = command.first_mailbox
    if tombstone is not None:
        record.restore_epoch = max(command.restore_epoch, tombstone.restore_epoch)
        # An account that is deleted and recreated within one log entry must still be a new
        # incarnation.
        record.creation_index = max(record.creation_index, tombstone.creation_index + 1)
        record.last_uid_validity = max(command.last_uid_validity, tombstone.last_uid_validity)
        record.next_message = max(command.first_message, tombstone.next_message)
        first_mailbox = max(first_mailbox, tombstone.next_mailbox)
    context.txn.put(key, record)
    account = AccountChange(context, prefix, record)
    record.object_modseq = account.modseq
    account.record_created(_ACCOUNT, 0)
    inbox = command_pb2.CreateMailbox(
        name="INBOX", role=common_pb2.MAILBOX_ROLE_INBOX, subscribed=True
    )
    _add_mailbox(account, inbox)
    record.next_mailbox = max(record.next_mailbox, first_mailbox)
    state = account.close()
    return command_pb2.Reply(format=rules.FORMAT, account=record, state=state)


def update_account(
    context: CommandContext, command: command_pb2.UpdateAccount
) -> command_pb2.Reply:
    """Update the quotas, the undelete window, the attributes and the disabled flag of an account.

    A quota below the current usage removes nothing; it only causes additions to be rejected. A
    freeze ends by itself, so that a caller that has crashed does not block the account.
    """
    account = open_account(context, command, allow_frozen=command.HasField("freeze_ms"))
    record = account.record
    if command.HasField("if_object"):
        account.check_etag(command.if_object, record.object_modseq, "account")
    if name_pointers.list_forwarding_targets(command.attributes):
        name_pointers.check_target_round(context, command.pointer_round)
    if command.HasField("quota_bytes"):
        record.quota_bytes = command.quota_bytes
    if command.HasField("quota_messages"):
        record.quota_messages = command.quota_messages
    if command.HasField("undelete_window_ms"):
        record.undelete_window_ms = command.undelete_window_ms
    if command.HasField("disabled"):
        if command.end_web_sessions and command.disabled != record.disabled:
            _delete_documents(account, WEB_SESSIONS.prefix)
        if command.end_push_subscriptions and command.disabled != record.disabled:
            _delete_documents(account, PUSH_SUBSCRIPTIONS.prefix)
        if command.revoke_logins and command.disabled != record.disabled:
            logins.revoke_logins(account)
        record.disabled = command.disabled
    if command.HasField("freeze_ms"):
        record.frozen_until_ms = context.now_ms + command.freeze_ms if command.freeze_ms else 0
    if command.set_attributes:
        update_attributes(context, ACCOUNT_KINDS, record, command)
    record.object_modseq = account.modseq
    account.record_updated(_ACCOUNT, 0)
    state = account.close()
    return command_pb2.Reply(format=rules.FORMAT, account=record, state=state)


def _delete_documents(account: AccountChange, prefix: str) -> None:
    """Delete the records of logins, which would resume when the account is enabled again."""
    first = keys.document(account.prefix, prefix)
    offset = len(keys.document(account.prefix))
    if stored := list(account.txn.scan(first, keys.prefix_end(first))):
        rows = DocumentRows(account)
        for key, value in stored:
            rows.delete(key[offset:].decode(), record_pb2.DocumentRecord.FromString(value))
        rows.close()


def create_mailbox(
    context: CommandContext, command: command_pb2.CreateMailbox
) -> command_pb2.Reply:
    """Create a mailbox with a number and a UIDVALIDITY that the account has never used."""
    account = open_account(context, command)
    mailbox = _add_mailbox(account, command)
    state = account.close()
    return command_pb2.Reply(format=rules.FORMAT, mailbox=mailbox, state=state)


def _add_mailbox(
    account: AccountChange, command: command_pb2.CreateMailbox
) -> record_pb2.MailboxRecord:
    record = account.record
    name = rules.encode_mailbox_name(command.name)
    attributes = build_attributes(account.context, MAILBOX_KINDS, command.attributes)
    if record.mailbox_count >= rules.MAILBOXES_PER_ACCOUNT_MAX:
        raise limit_reached_error("mailboxes", rules.MAILBOXES_PER_ACCOUNT_MAX)
    mailbox_change.check_child_depth(account, command.parent)
    number = record.next_mailbox
    mailbox_change.claim_name(account, command.parent, name, number)
    if command.role != _NO_ROLE:
        mailbox_change.claim_role(account, command.role, number)
    mailbox = record_pb2.MailboxRecord(
        format=rules.FORMAT,
        mailbox=number,
        parent=command.parent,
        name=command.name,
        role=command.role,
        subscribed=command.subscribed,
        sort_order=command.sort_order,
        uid_validity=account.next_uid_validity(),
        uid_next=1,
        highest_modseq=account.modseq,
        created_modseq=account.modseq,
        object_modseq=account.modseq,
        attributes=attributes,
    )
    account.txn.put(keys.mailbox_record(account.prefix, number), mailbox)
    if command.HasField("retention"):
        retention.set_rule(account, mailbox, command.retention)
    record.next_mailbox = number + 1
    record.mailbox_count += 1
    account.record_created(_MAILBOX, number)
    grant_commands.inherit_grants(account, mailbox)
    return mailbox
