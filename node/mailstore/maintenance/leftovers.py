"""The RemoveLeftovers command, which node/services/leftovers proposes."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.engine import keys
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.accounts import pointer_expiry, tombstones
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.splits import ownership
from mailraft.node.mailstore.transaction import CommandContext


def remove(context: CommandContext, command: command_pb2.Command) -> command_pb2.Reply:
    """Archive tombstones, and expire recent deletions and name pointers."""
    action = command.remove_leftovers
    slots = ownership.read_slots(context.txn)
    for prefix in map(account_key_prefix, action.archived_accounts):
        if keys.parse_slot(prefix) in slots:
            tombstones.archive(context, prefix)
    if action.expire_deletions:
        tombstones.expire_names(context)
    for change in action.pointers:
        pointer_expiry.apply(context, change)
    return command_pb2.Reply(format=rules.FORMAT, chore=command_pb2.ChoreOutcome())
