"""The properties of each log command, read from the `command_policy` options in command.proto."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from google.protobuf.descriptor import FieldDescriptor

from mailraft.internal.v1 import command_pb2, command_policy_pb2
from mailraft.internal.v1.command_policy_pb2 import CommandPolicy

_WITHOUT_ACTION = CommandPolicy(
    full_disk=CommandPolicy.FULL_DISK_ACCEPT, cost=CommandPolicy.COST_ONE
)


def check_policy(action: FieldDescriptor, policy: CommandPolicy) -> None:
    """Raise TypeError if the policy of an action is incomplete or names an unknown field."""
    if not policy.full_disk or not policy.cost:
        raise TypeError(f"{action.full_name} needs a command_policy with `full_disk` and `cost`")
    if policy.cost == CommandPolicy.COST_ITEMS and not policy.counted:
        raise TypeError(f"the command_policy of {action.full_name} needs `counted`")
    paths = list(policy.counted)
    if policy.inline_data:
        paths.append(policy.inline_data)
    if policy.cost == CommandPolicy.COST_SELECTION:
        paths.append("messages.uids")
    for path in paths:
        if not _has_path(action, path):
            raise TypeError(f"{action.full_name} lacks the field {path} of its command_policy")


def _has_path(field: FieldDescriptor, path: str) -> bool:
    for name in path.split("."):
        if field.message_type is None or name not in field.message_type.fields_by_name:
            return False
        field = field.message_type.fields_by_name[name]
    return True


def _read_policies() -> Mapping[str, CommandPolicy]:
    policies = {}
    for action in command_pb2.Command.DESCRIPTOR.oneofs_by_name["action"].fields:
        policy = action.GetOptions().Extensions[command_policy_pb2.command_policy]
        check_policy(action, policy)
        policies[action.name] = policy
    return MappingProxyType(policies)


POLICIES = _read_policies()  # The keys are the names of the fields of Command.action.


def get_policy(command: command_pb2.Command) -> CommandPolicy:
    """Return the policy of a command's action."""
    return POLICIES.get(command.WhichOneof("action") or "", _WITHOUT_ACTION)
