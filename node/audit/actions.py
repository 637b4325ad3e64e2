"""Describes the log commands that remove mail or change how long it is kept.

A record names messages only by their IDs or UIDs. These commands have no record of their own:

- The later steps of deleting a large mailbox or account, because the deletion has one.
- The purge of a message at the end of its undelete window, because its expunge has one.
- Moves within an account, which never leave a message without a mailbox.
- The pruning after a split, because the other shard has the mail.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from mailraft.internal.v1 import command_pb2, meta_pb2, record_pb2
from mailraft.node.audit import lines
from mailraft.node.common.interfaces import View
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.v1 import common_pb2
from mailraft.wire import expiry, limits, tokens
from mailraft.wire.reserved_attributes import RENAME_SOURCE

LISTED_MAX = 10  # A record lists at most this many message IDs or ranges of UIDs.
RETENTION_SETTINGS = frozenset({"undelete_window_ms", "purge_when_full", *expiry.SETTINGS.values()})

RENAME = "rename"
RESTORE_CLUSTER = "restore_cluster"

Fields = dict[str, object]


def add_outcome(fields: Fields, reply: object) -> bool:
    """Add what a command has done to its record. Return False if it has changed nothing."""
    assert isinstance(reply, command_pb2.Reply | meta_pb2.MetaReply)
    kind = reply.WhichOneof("outcome")
    if kind == "refusal":
        return False
    if isinstance(reply, meta_pb2.MetaReply):
        return True
    if kind == "chore":
        fields["messages"] = reply.chore.count
        return reply.chore.count > 0
    if kind == "expunged":
        return _add_expunged(fields, reply.expunged)
    return True


def describe_new_name(fields: Fields) -> Fields | None:
    """Return the record for the new name, if `fields` describes the deletion that ends a rename."""
    if "renamed_to" not in fields:
        return None
    return {
        "account": fields["renamed_to"],
        "action": RENAME,
        "former_name": fields["account"],
    }


def compute_restore_time_ms(restore_epoch: int, created_ms: int) -> int:
    """Return when an account or its predecessor was restored from another cluster, or 0."""
    # The epoch is the time of the restore in seconds, and the next account with the ID inherits it.
    return min(created_ms, (restore_epoch + 1) * 1000) if restore_epoch else 0


def _add_expunged(fields: Fields, outcome: command_pb2.ExpungeOutcome) -> bool:
    destroyed = outcome.destroyed[:]
    bounds = outcome.vanished[:]
    if bounds:
        fields["uids"] = _format_uids(bounds)
        fields["messages"] = sum(bounds[1::2]) - sum(bounds[::2]) + len(bounds) // 2
    else:
        fields["messages"] = len(destroyed)
    fields["ids"] = _format_ids(destroyed)
    return bool(bounds or destroyed)


def _describe_expunge(action: command_pb2.ExpungeMessages, view: View) -> Fields:
    fields: Fields = {"account": action.account_id, "action": "expunge"}
    selection = action.messages
    if selection.HasField("uids"):
        _add_mailbox(fields, view, action.account_id, selection.uids.mailbox)
        fields["uids"] = _format_uids(selection.uids.ranges)
    else:
        fields["ids"] = _format_ids(selection.messages)
    return fields


def _describe_append(action: command_pb2.Append, _: View) -> Fields | None:
    if not action.HasField("replaced_message"):
        return None
    ids = _format_ids([action.replaced_message])
    return {"account": action.account_id, "action": "replace", "ids": ids, "messages": 1}


def _describe_mailbox_deletion(action: command_pb2.DeleteMailbox, view: View) -> Fields:
    fields: Fields = {"account": action.account_id, "action": "delete_mailbox"}
    if mailbox := _add_mailbox(fields, view, action.account_id, action.mailbox):
        fields["messages"] = mailbox.total_messages
    return fields


def _describe_account_deletion(action: command_pb2.DeleteAccount, view: View) -> Fields:
    fields: Fields = {"account": action.account_id, "action": "delete_account"}
    prefix = account_key_prefix(action.account_id)
    if stored := _read(view, keys.account_record(prefix)):
        account = record_pb2.AccountRecord.FromString(stored)
        fields["messages"] = account.used_messages
        with suppress(FileDamagedError):  # A reader then assumes that the account may be very old.
            fields.update(_describe_origin(account, view.get(keys.tombstone(prefix))))
        is_renamed = any(each.key == RENAME_SOURCE for each in account.attributes)
        if is_renamed and action.alias_target:
            fields["renamed_to"] = action.alias_target[: limits.ACCOUNT_ID_MAX_BYTES]
    if action.alias_target:
        fields["alias_target"] = action.alias_target[: limits.ACCOUNT_ID_MAX_BYTES]
    return fields


def _describe_origin(account: record_pb2.AccountRecord, tombstone: bytes | None) -> Fields:
    """Return the times that tell how far back the logs must reach to have all of an account."""
    times_ms = {
        "created": account.created_ms,
        "restored": compute_restore_time_ms(account.restore_epoch, account.created_ms),
        "predecessor_deleted": record_pb2.AccountTombstone.FromString(tombstone or b"").deleted_ms,
    }
    return {name: lines.format_time(time_ms) for name, time_ms in times_ms.items() if time_ms}


def _describe_restore(action: meta_pb2.RestoreStep, _: View) -> Fields | None:
    if not action.HasField("begin"):
        return None
    source = action.begin.source_cluster_id
    return {"account": lines.ALL_ACCOUNTS, "action": RESTORE_CLUSTER, "source_cluster": source}


def _describe_mailbox_creation(action: command_pb2.CreateMailbox, view: View) -> Fields | None:
    if not action.retention.ByteSize():
        return None
    fields = _describe_retention(action.account_id, _list_rule(action.retention))
    name = action.name[: limits.MAILBOX_NAME_MAX_BYTES]
    fields["mailbox"] = _format_path(view, action.account_id, action.parent, name)
    return fields


def _describe_mailbox_update(action: command_pb2.UpdateMailbox, view: View) -> Fields | None:
    changes = _list_rule(action.retention) if action.set_retention else {}
    role = common_pb2.MailboxRole.ValueType(action.role)
    if role in expiry.SETTINGS:  # The cluster's age for this role begins to apply.
        changes["role"] = common_pb2.MailboxRole.Name(role).removeprefix("MAILBOX_ROLE_").lower()
    if not changes:
        return None
    fields = _describe_retention(action.account_id, changes)
    _add_mailbox(fields, view, action.account_id, action.mailbox)
    return fields


def _describe_account_creation(action: command_pb2.CreateAccount, _: View) -> Fields | None:
    if not action.undelete_window_ms:
        return None
    return _describe_retention(action.account_id, {"undelete_window_ms": action.undelete_window_ms})


def _describe_account_update(action: command_pb2.UpdateAccount, _: View) -> Fields | None:
    changes: Fields = {}
    if action.HasField("undelete_window_ms"):
        changes["undelete_window_ms"] = action.undelete_window_ms
    if action.HasField("quota_bytes"):  # Expunged messages beyond the quota are purged at once.
        changes["max_bytes"] = action.quota_bytes
    return _describe_retention(action.account_id, changes) if changes else None


def _describe_settings(action: meta_pb2.ChangeSettings, _: View) -> Fields | None:
    names = sorted(RETENTION_SETTINGS.intersection(action.fields))
    changes = {name: getattr(action.settings, name) for name in names}
    return _describe_retention("", changes) if changes else None


def _describe_task(action: command_pb2.DoChore, view: View) -> Fields | None:
    if action.kind != command_pb2.CHORE_KIND_APPLY_RETENTION:
        return None
    fields: Fields = {"account": action.account_id, "action": "expire"}
    if mailbox := _add_mailbox(fields, view, action.account_id, action.number):
        fields["retention"] = _list_rule(mailbox.retention)
    return fields


def _describe_expiry(action: command_pb2.ExpireMessages, view: View) -> Fields:
    fields: Fields = {"account": action.account_id, "action": "expire"}
    if number := _read(view, keys.mailbox_role(account_key_prefix(action.account_id), action.role)):
        _add_mailbox(fields, view, action.account_id, int.from_bytes(number))
    role = common_pb2.MailboxRole.ValueType(action.role)
    fields["retention"] = {expiry.SETTINGS.get(role, "expunge_after_ms"): action.after_ms}
    return fields


def _describe_purge(action: command_pb2.PurgeExpunged, _: View) -> Fields:
    return {"account": action.account_id, "action": "purge", "ids": _format_ids(action.messages)}


# The keys are the actions of Command and MetaCommand. Each function receives the action and the
# state before it, and returns None if this action needs no record.
DESCRIBERS: Mapping[str, Callable[[Any, View], Fields | None]] = {
    "append": _describe_append,
    "change_restore": _describe_restore,
    "change_settings": _describe_settings,
    "create_account": _describe_account_creation,
    "create_mailbox": _describe_mailbox_creation,
    "delete_account": _describe_account_deletion,
    "delete_mailbox": _describe_mailbox_deletion,
    "do_chore": _describe_task,
    "expire_messages": _describe_expiry,
    "expunge_messages": _describe_expunge,
    "purge_expunged": _describe_purge,
    "update_account": _describe_account_update,
    "update_mailbox": _describe_mailbox_update,
}


def _describe_retention(account_id: str, changes: Fields) -> Fields:
    return {"account": account_id, "action": "set_retention", "retention": changes}


def _list_rule(rule: record_pb2.RetentionRule) -> Fields:
    values: Fields = {field.name: value for field, value in rule.ListFields()}
    if "messages_max" in values:  # The API has another name for this field.
        values["max_messages"] = values.pop("messages_max")
    return values or {"rule": "none"}


def _add_mailbox(
    fields: Fields, view: View, account_id: str, number: int
) -> record_pb2.MailboxRecord | None:
    fields["mailbox_id"] = tokens.format_mailbox_id(number)
    mailbox = _read_mailbox(view, account_id, number)
    if mailbox is not None:
        fields["mailbox"] = _format_path(view, account_id, mailbox.parent, mailbox.name)
    return mailbox


def _format_path(view: View, account_id: str, parent: int, name: str) -> str:
    """Return the path of a mailbox, in which "?" stands for the levels that cannot be read."""
    names = [name]
    while parent and len(names) <= limits.MAILBOX_DEPTH_MAX:
        mailbox = _read_mailbox(view, account_id, parent)
        if mailbox is None:
            names.append("?")
            break
        names.append(mailbox.name)
        parent = mailbox.parent
    return "/".join(reversed(names))


def _read_mailbox(view: View, account_id: str, number: int) -> record_pb2.MailboxRecord | None:
    stored = _read(view, keys.mailbox_record(account_key_prefix(account_id), number))
    return None if stored is None else record_pb2.MailboxRecord.FromString(stored)


def _read(view: View, key: bytes) -> bytes | None:
    try:
        return view.get(key)
    except FileDamagedError:  # The record is still useful without a name or a count.
        return None


def _format_ids(numbers: Sequence[int]) -> list[str]:
    return [tokens.format_message_id(number) for number in numbers[:LISTED_MAX]]


def _format_uids(bounds: Sequence[int]) -> str:
    """Format the first ranges of a list of bounds as a sequence set of IMAP."""
    listed = bounds[: 2 * LISTED_MAX]
    pairs = zip(listed[::2], listed[1::2], strict=False)
    return ",".join(str(first) if first == last else f"{first}:{last}" for first, last in pairs)
