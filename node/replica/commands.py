"""Inspects a command before it is applied: its size, its accounts, and whether it is a retry.

Commands of the meta group count as small and belong to no account.
"""

from __future__ import annotations

from collections.abc import Set
from operator import attrgetter

from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1.command_policy_pb2 import CommandPolicy
from mailraft.node.common.command_policies import POLICIES
from mailraft.node.mailstore.rules import MESSAGES_PER_COMMAND_MAX

_COUNTED_FIELDS = {
    action: [attrgetter(f"{action}.{path}") for path in POLICIES[action].counted]
    for action in POLICIES
}
# The request fields that the fingerprint does not cover, and that a retry must also match.
_CONDITIONS = ("account_id", "recipients", "if_in_state", "if_object", "document_changes")


def count_messages(command: object) -> int:
    """Return the maximum number of messages that a command affects, as a measure of its cost."""
    if not isinstance(command, command_pb2.Command) or not (action := command.WhichOneof("action")):
        return 1
    match POLICIES[action].cost:
        case CommandPolicy.COST_ITEMS:
            return max(1, sum(len(read(command)) for read in _COUNTED_FIELDS[action]))
        case CommandPolicy.COST_SELECTION:
            return _count_selected(getattr(command, action).messages)
        case CommandPolicy.COST_STEP if all(read(command) for read in _COUNTED_FIELDS[action]):
            return command.step_messages or MESSAGES_PER_COMMAND_MAX
        case _:
            return 1


def _count_selected(selected: command_pb2.Selection) -> int:
    if not selected.HasField("uids"):
        return min(len(selected.messages), MESSAGES_PER_COMMAND_MAX)
    ranges = selected.uids.ranges
    in_ranges = sum(ranges[1::2]) - sum(ranges[::2]) + len(ranges) // 2
    return min(len(selected.messages) + in_ranges, MESSAGES_PER_COMMAND_MAX)


def count_document_bytes(command: object) -> int:
    """Return the size of the documents and rights that travel in a command, not as bodies."""
    if not isinstance(command, command_pb2.Command):
        return 0
    if command.grantee_ids:
        return command.ByteSize()
    action = command.WhichOneof("action")
    if action is None or not (field := POLICIES[action].inline_data):
        return 0
    return sum(each.ByteSize() for each in getattr(getattr(command, action), field))


def count_entry_messages(payload: bytes) -> int:
    """Return the maximum number of messages that all commands in a log entry's payload affect."""
    return sum(map(count_messages, command_pb2.CommandBatch.FromString(payload).commands[:]))


def affected_accounts(command: object) -> Set[str]:
    """Return the ids of the accounts that a command modifies."""
    if not isinstance(command, command_pb2.Command):
        return frozenset()
    if command.HasField("deliver"):
        return {each.account_id for each in command.deliver.recipients}
    action = command.WhichOneof("action")
    return {getattr(getattr(command, action), "account_id", "")} if action is not None else set()


def request_key(command: object) -> bytes:
    """Return the key that identifies retries of a command, or b"" if it has no request_id."""
    if not isinstance(command, command_pb2.Command) or not command.request_id:
        return b""
    # A delivery to many recipients is split into several commands with the same request_id.
    recipients = command.deliver.recipients
    return command.request_id + (recipients[0].account_id.encode() if recipients else b"")


def is_retry(command: object, first: object) -> bool:
    """Return whether `command` is a retry of `first`: the same request_id and the same request."""
    if not isinstance(command, command_pb2.Command) or not isinstance(first, command_pb2.Command):
        return False
    action = command.WhichOneof("action")
    if action is None or action != first.WhichOneof("action"):
        return False
    if (command.request_id, command.fingerprint) != (first.request_id, first.fingerprint):
        return False
    if (command.incarnation, command.grantee_ids) != (first.incarnation, first.grantee_ids):
        return False
    if action == "upload_part":  # All parts of an upload have the same request_id.
        return command.upload_part == first.upload_part
    one, other = getattr(command, action), getattr(first, action)
    return all(getattr(one, name, None) == getattr(other, name, None) for name in _CONDITIONS)
