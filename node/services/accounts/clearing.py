"""Finishes the removal of deleted mailboxes and accounts when a call depends on it.

A large mailbox is emptied in steps after its deletion (docs/design/storage.md). Until that is
finished, the state machine still counts its messages against the quota and cannot undelete them.
The remaining steps are therefore run before an undelete, and before retrying a command that may
have been rejected because of those messages.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.maintenance import task_queue
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import error_pb2
from mailraft.wire import errors

# This much of a call's deadline is reserved for the call's own work.
CALL_RESERVE_S = 0.5

_OVER_QUOTA = error_pb2.ERROR_REASON_OVER_QUOTA
_OVERLOADED = error_pb2.ERROR_REASON_OVERLOADED


async def finish(
    replica: Replica, account_id: str, call: HandlerCall, messages: Sequence[int] = ()
) -> bool:
    """Run an account's pending removal steps on the leader, and return whether there were any.

    If `messages` is given, stop as soon as those messages have been removed. Raises
    DEADLINE_EXCEEDED if the call runs out of time. Completed steps are kept, so a retry makes
    further progress.
    """
    if task_queue.next_clearing_command(replica.view, account_key_prefix(account_id)) is None:
        return False
    try:
        async with asyncio.timeout(call.deadline_s - CALL_RESERVE_S - call.node.now_s()):
            while not messages or queries.is_any_being_cleared(replica.view, account_id, messages):
                if not await _run_step(replica, account_id, call):
                    break
    except TimeoutError:
        raise errors.DeadlineExceededError(
            "deleted mailboxes of this account are still being removed; retry the request"
        ) from None
    return True


async def _run_step(replica: Replica, account_id: str, call: HandlerCall) -> bool:
    async with replica.maintenance_lock:
        command = task_queue.next_clearing_command(replica.view, account_key_prefix(account_id))
        if command is None:  # Another task finished the removal in the meantime.
            return False
        command.time_ms = call.node.stamp_ms()
        call.node.settle(command)
        await replica.propose(command, deadline_s=call.deadline_s)
        return True


async def finish_before_proposal(
    replica: Replica, command: command_pb2.Command, call: HandlerCall
) -> None:
    """Finish the pending removals in all accounts of a command before it is proposed.

    This is needed at level ACCEPTED, where the client does not wait for a possible rejection.
    """
    action = command.WhichOneof("action") or ""
    targets = command.deliver.recipients if action == "deliver" else [getattr(command, action)]
    for each in targets:
        await finish(replica, each.account_id, call)


async def finish_for_retry(
    replica: Replica, rejections: Mapping[str, command_pb2.Refusal], call: HandlerCall
) -> bool:
    """Finish the removals that may have caused a command's rejections.

    Returns whether the command should be proposed again. If an account's removal fails or times
    out, its rejection is replaced with that error.
    """
    should_retry = False
    for account_id, refusal in rejections.items():
        try:
            should_retry |= await finish(replica, account_id, call)
        except errors.MailraftError as error:  # Other recipients of the command may have succeeded.
            refusal.Clear()
            refusal.reason, refusal.message = error.reason, error.message
    return should_retry


def find_retryable_rejections(
    command: command_pb2.Command, reply: object
) -> Mapping[str, command_pb2.Refusal]:
    """Return the rejections in a reply that pending removals may have caused, by account id."""
    assert isinstance(reply, command_pb2.Reply)
    if reply.HasField("deliver"):
        return {
            command.deliver.recipients[index].account_id: recipient_reply.refusal
            for index, recipient_reply in enumerate(reply.deliver.recipients[:])
            if recipient_reply.HasField("refusal") and recipient_reply.refusal.reason == _OVER_QUOTA
        }
    if not reply.HasField("refusal"):
        return {}
    action, reason = command.WhichOneof("action") or "", reply.refusal.reason
    if reason in (_OVER_QUOTA, error_pb2.ERROR_REASON_ACCOUNT_NOT_EMPTY) or (
        action == "create_account" and reason == _OVERLOADED
    ):
        return {getattr(command, action).account_id: reply.refusal}
    return {}
