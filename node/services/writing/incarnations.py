"""The leader's part in keeping incarnations of an account apart: the precondition of a write, and
request ids that a deleted account of the same name remembered.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import replace

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Proposal, View
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.errors import Refused
from mailraft.node.replica.commands import accounts_of
from mailraft.node.replica.proposals import Committed
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate
from mailraft.node.services.base import Call
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels


async def require(
    target: command_pb2.Command | command_pb2.DeliverRecipient,
    account_id: str,
    incarnation: str,
    replica: Replica,
    call: Call,
) -> None:
    """Makes a command, or one recipient of it, conditional on the account's incarnation.

    Below the feature level the log cannot carry the condition, so it is checked here instead:
    raises ACCOUNT_NOT_FOUND. An empty incarnation is no condition.
    """
    if not incarnation:
        return
    expected = validate.incarnation(incarnation)
    if call.node.cluster.feature_level >= feature_levels.INCARNATIONS:
        target.incarnation.CopyFrom(expected)
        return
    # A new leader may not have applied the deletion yet.
    point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    try:
        if isinstance(target, command_pb2.DeliverRecipient) or not (
            incarnations.is_repeated_deletion(point.view, target)
        ):
            incarnations.check(point.view, account_id, expected)
    except Refused as refused:
        raise convert.refusal(refused.to_refusal()) from None


def needs_replacement_id(view: View, command: command_pb2.Command) -> bool:
    """Returns whether applying the command would be refused for its request id."""
    request_id = command.request_id
    return any(
        incarnations.used_by_predecessor(view, request_id, account_id)
        for account_id in accounts_of(command)
    )


async def propose_again(
    replica: Replica, proposal: Proposal, committed: Committed, call: Call
) -> Committed | errors.MailraftError:
    """Proposes again what was refused because an earlier incarnation remembered its request id.

    Returns the outcome of the whole command; for a delivery, the replies are merged.
    """
    command, reply = proposal.command, committed.reply
    assert isinstance(command, command_pb2.Command)
    assert isinstance(reply, command_pb2.Reply)
    retries = dict(_retries(command, reply))
    proposals = [Proposal(each, proposal.bodies) for each in retries.values()]
    outcomes = await replica.propose_all(proposals, deadline_s=call.deadline_s)
    if not reply.HasField("deliver"):
        return outcomes[0]
    merged = copy.copy(reply)
    for place, outcome in zip(retries, outcomes, strict=True):
        answer = merged.deliver.recipients[place]
        answer.Clear()
        if not isinstance(outcome, Committed):
            answer.refusal.reason, answer.refusal.message = outcome.reason, outcome.message
            continue
        assert isinstance(outcome.reply, command_pb2.Reply)
        if outcome.reply.HasField("refusal"):
            answer.refusal.CopyFrom(outcome.reply.refusal)
        else:
            answer.CopyFrom(outcome.reply.deliver.recipients[0])
        # The write level must be reached for the last entry that holds a part of the delivery.
        committed = max(committed, outcome, key=lambda each: each.index)
    return replace(committed, reply=merged)


def was_refused(command: command_pb2.Command, reply: object) -> bool:
    """Returns whether propose_again() has work to do."""
    assert isinstance(reply, command_pb2.Reply)
    return next(_retries(command, reply), None) is not None


def _retries(
    command: command_pb2.Command, reply: command_pb2.Reply
) -> Iterator[tuple[int, command_pb2.Command]]:
    """Yields each command to propose again, with the position of its recipient."""
    is_delivery = reply.HasField("deliver")
    answers: Sequence[command_pb2.RecipientReply | command_pb2.Reply]
    answers = reply.deliver.recipients[:] if is_delivery else [reply]
    for place, answer in enumerate(answers):
        if not answer.HasField("refusal"):
            continue
        request_id = incarnations.replacement_id(command.request_id, answer.refusal)
        if request_id is None:
            continue
        retry = copy.copy(command)
        retry.request_id = request_id
        if is_delivery:
            del retry.deliver.recipients[:]
            retry.deliver.recipients.append(command.deliver.recipients[place])
        yield place, retry
