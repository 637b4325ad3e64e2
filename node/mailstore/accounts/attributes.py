"""Replaces the attributes of an account or a mailbox, and keeps those that mailraft has reserved.

The processes of 0.8.0 and earlier remove their keys by omitting them, as an application does that
does not know them. They use the same roles as applications, so only the form of an update
identifies them: it has a precondition, and changes the keys of one feature and no other key.
The leader narrows this rule before it proposes a command (services/accounts/released_updates.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.errors import limit_reached_error
from mailraft.node.mailstore.transaction import CommandContext
from mailraft.wire import reserved_attributes
from mailraft.wire.reserved_attributes import AttributeTable, ReleasedRemoval, get_kind

_Update = command_pb2.UpdateAccount | command_pb2.UpdateMailbox


def build_attributes(
    context: CommandContext, table: AttributeTable, requested: Iterable[record_pb2.Attribute]
) -> list[record_pb2.Attribute]:
    """Return the validated and sorted attributes of a new account or mailbox."""
    return _to_records(context, table, rules.parse_attributes(requested))


def update_attributes(
    context: CommandContext,
    table: AttributeTable,
    record: record_pb2.AccountRecord | record_pb2.MailboxRecord,
    command: _Update,
) -> None:
    """Store the attributes of an update whose preconditions have been checked."""
    stored = {each.key: each.value for each in record.attributes}
    values = rules.parse_attributes(command.attributes)
    is_conditional = command.HasField("if_object") or command.HasField("if_in_state")
    if command.HasField("keep_reserved_attributes"):
        keeps_reserved = command.keep_reserved_attributes
    else:
        keeps_reserved = not (is_conditional and _has_released_form(context, table, stored, values))
    if keeps_reserved:
        values = _merge(context, table, stored, values, is_conditional=is_conditional)
    records = _to_records(context, table, values)
    del record.attributes[:]
    record.attributes.extend(records)


def _has_released_form(
    context: CommandContext,
    table: AttributeTable,
    stored: Mapping[str, str],
    requested: Mapping[str, str],
) -> bool:
    """Return whether a conditional update is one with which 0.8.0 removes reserved keys."""
    # A rename gives its copy all attributes of the source at once.
    if reserved_attributes.RENAME_COPY in stored and reserved_attributes.RENAME_COPY in requested:
        return True
    changed = {key for key in (*stored, *requested) if stored.get(key) != requested.get(key)}
    # A restore exchanges its mark for the attribute that the mark has displaced.
    mark = stored.get(reserved_attributes.UNFINISHED_RESTORE, "")
    if mark.startswith(reserved_attributes.DISPLACED_VALUE_PREFIX):
        changed.discard(mark.removeprefix(reserved_attributes.DISPLACED_VALUE_PREFIX))
    kinds = {get_kind(table, key, context.attributes_level) for key in changed}
    kind = kinds.pop() if len(kinds) == 1 else None
    if kind is None:
        return False
    if kind.released_removal is ReleasedRemoval.WITH_INCARNATION:
        return context.has_incarnation
    return kind.released_removal is ReleasedRemoval.CONDITIONAL


def _merge(
    context: CommandContext,
    table: AttributeTable,
    stored: Mapping[str, str],
    requested: Mapping[str, str],
    *,
    is_conditional: bool,
) -> dict[str, str]:
    """Return the requested attributes together with the reserved ones that remain."""
    merged = {}
    for key, value in stored.items():
        kind = get_kind(table, key, context.attributes_level)
        if kind is None:
            continue
        is_replaced = kind.is_one_setting and any(each in requested for each in kind.patterns)
        if not is_replaced:
            merged[key] = value
    for key, value in requested.items():
        kind = get_kind(table, key, context.attributes_level)
        if kind is None or is_conditional or not kind.needs_precondition:
            merged[key] = value
    return merged


def _to_records(
    context: CommandContext, table: AttributeTable, values: Mapping[str, str]
) -> list[record_pb2.Attribute]:
    count = reserved_attributes.count_towards_limit(table, values, context.attributes_level)
    if count > rules.ATTRIBUTES_MAX:
        raise limit_reached_error("attributes", rules.ATTRIBUTES_MAX)
    return [record_pb2.Attribute(key=key, value=values[key]) for key in sorted(values)]
