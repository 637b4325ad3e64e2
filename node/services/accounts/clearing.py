"""Clears what is left of deleted mailboxes and accounts before a call that would notice it.

A large mailbox is cleared in steps after it was deleted (docs/decisions/0006). Until then the state
machine counts its messages, and knows of no way to bring them back. So a command that was refused
for what may be gone, and an undeletion, has those steps done first, and is tried again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts.account_change import prefix_of
from mailraft.node.mailstore.maintenance import chores
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import Call
from mailraft.v1 import error_pb2
from mailraft.wire import errors

# Of a call's time, what is left for the call itself.
CALL_S = 0.5

_OVER_QUOTA = error_pb2.ERROR_REASON_OVER_QUOTA
_OVERLOADED = error_pb2.ERROR_REASON_OVERLOADED


async def finish(
    replica: Replica, account_id: str, call: Call, messages: Sequence[int] = ()
) -> bool:
    """Clears what was deleted in an account, or only as far as these messages are. On the leader.

    Answers whether there was anything to clear. Raises DEADLINE_EXCEEDED where it takes longer than
    the call has; what was done stays done, so the next call gets further.
    """
    if chores.clearing(replica.view, prefix_of(account_id)) is None:
        return False
    try:
        async with asyncio.timeout(call.deadline_s - CALL_S - call.node.now_s()):
            while not messages or queries.any_being_cleared(replica.view, account_id, messages):
                if not await _step(replica, account_id, call):
                    break
    except TimeoutError:
        raise errors.DeadlineExceededError(
            "what was deleted in this account is still being cleared: try again"
        ) from None
    return True


async def _step(replica: Replica, account_id: str, call: Call) -> bool:
    async with replica.upkeep:
        command = chores.clearing(replica.view, prefix_of(account_id))
        if command is None:  # another did it meanwhile
            return False
        command.time_ms = call.node.stamp_ms()
        call.node.settle(command)
        await replica.propose(command, deadline_s=call.deadline_s)
        return True


async def before(replica: Replica, command: command_pb2.Command, call: Call) -> None:
    """As finish(), for all accounts of a command whose caller does not wait for a refusal."""
    action = command.WhichOneof("action") or ""
    named = command.deliver.recipients if action == "deliver" else [getattr(command, action)]
    for each in named:
        await finish(replica, each.account_id, call)


async def removed(
    replica: Replica, refusals: Mapping[str, command_pb2.Refusal], call: Call
) -> bool:
    """Clears what the command may have been refused for, and answers whether to propose it again.
    Where that takes too long the refusal becomes DEADLINE_EXCEEDED.
    """
    again = False
    for account_id, refusal in refusals.items():
        try:
            again |= await finish(replica, account_id, call)
        except errors.MailraftError as error:  # others of the command may have been done
            refusal.Clear()
            refusal.reason, refusal.message = error.reason, error.message
    return again


def refusals(command: command_pb2.Command, reply: object) -> Mapping[str, command_pb2.Refusal]:
    """By account, refusals that clearing may remove."""
    assert isinstance(reply, command_pb2.Reply)
    if reply.HasField("deliver"):
        return {
            command.deliver.recipients[place].account_id: answer.refusal
            for place, answer in enumerate(reply.deliver.recipients[:])
            if answer.HasField("refusal") and answer.refusal.reason == _OVER_QUOTA
        }
    if not reply.HasField("refusal"):
        return {}
    action, reason = command.WhichOneof("action") or "", reply.refusal.reason
    if reason in (_OVER_QUOTA, error_pb2.ERROR_REASON_ACCOUNT_NOT_EMPTY) or (
        action == "create_account" and reason == _OVERLOADED
    ):
        return {getattr(command, action).account_id: reply.refusal}
    return {}
