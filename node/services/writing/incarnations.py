"""The leader's handling of account incarnations in writes.

This module enforces a write's incarnation precondition, and proposes a command again if its request
id was already used in a deleted account with the same name.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import replace

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import Proposal, View
from mailraft.node.mailstore.accounts import incarnations
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.replica.commands import affected_accounts
from mailraft.node.replica.proposals import CommitResult
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate
from mailraft.node.services.base import HandlerCall
from mailraft.v1 import common_pb2
from mailraft.wire import errors, feature_levels, submissions


def attach(
    target: command_pb2.Command | command_pb2.DeliverRecipient, incarnation: str, call: HandlerCall
) -> bool:
    """Put an incarnation precondition into a command or a recipient, or raise BAD_FIELD.

    Returns False if the cluster's feature level is too low for that. The caller must then use
    require().
    """
    expected = validate.parse_incarnation(incarnation)
    if call.node.cluster.feature_level < feature_levels.INCARNATIONS:
        return False
    target.incarnation.CopyFrom(expected)
    return True


async def require(
    target: command_pb2.Command | command_pb2.DeliverRecipient,
    account_id: str,
    incarnation: str,
    replica: Replica,
    call: HandlerCall,
) -> None:
    """Make a command, or one recipient of a delivery, conditional on the account's incarnation.

    If the cluster's feature level is too low to put the condition in the log, it is checked here
    and a mismatch raises ACCOUNT_NOT_FOUND. An empty `incarnation` imposes no condition.
    """
    if not incarnation or attach(target, incarnation, call):
        return
    expected = validate.parse_incarnation(incarnation)
    # A new leader may not have applied the deletion yet.
    point = await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    try:
        if isinstance(target, command_pb2.DeliverRecipient) or not (
            incarnations.is_repeated_deletion(point.view, target)
        ):
            incarnations.check(point.view, account_id, expected)
    except MailstoreError as error:
        raise convert.to_api_error(error.to_refusal()) from None


def needs_replacement_id(view: View, command: command_pb2.Command) -> bool:
    """Return whether the command's request id was used in an earlier incarnation of its account."""
    request_id = command.request_id
    return any(
        incarnations.was_used_by_predecessor(view, request_id, account_id)
        for account_id in affected_accounts(command)
    )


async def propose_again(
    replica: Replica, proposal: Proposal, committed: CommitResult, call: HandlerCall
) -> CommitResult | errors.MailraftError:
    """Retry a command whose request id was already used in an earlier account incarnation.

    The retry uses a replacement id. Returns the outcome of the entire command; for a delivery, the
    new replies are merged with those of the other recipients.
    """
    command, reply = proposal.command, committed.reply
    assert isinstance(command, command_pb2.Command)
    assert isinstance(reply, command_pb2.Reply)
    retries = dict(_build_retries(command, reply))
    proposals = [Proposal(each, proposal.bodies) for each in retries.values()]
    outcomes = await replica.propose_all(proposals, deadline_s=call.deadline_s)
    if not reply.HasField("deliver"):
        return outcomes[0]
    merged = copy.copy(reply)
    for index, outcome in zip(retries, outcomes, strict=True):
        recipient_reply = merged.deliver.recipients[index]
        recipient_reply.Clear()
        if not isinstance(outcome, CommitResult):
            recipient_reply.refusal.reason, recipient_reply.refusal.message = (
                outcome.reason,
                outcome.message,
            )
            continue
        assert isinstance(outcome.reply, command_pb2.Reply)
        if outcome.reply.HasField("refusal"):
            recipient_reply.refusal.CopyFrom(outcome.reply.refusal)
        else:
            recipient_reply.CopyFrom(outcome.reply.deliver.recipients[0])
        # The write acknowledgement level applies to the last log entry that contains part of the
        # delivery.
        committed = max(committed, outcome, key=lambda each: each.index)
    return replace(committed, reply=merged)


def has_inherited_id_rejection(command: command_pb2.Command, reply: object) -> bool:
    """Return whether a reply rejects a request id that an earlier account incarnation used."""
    assert isinstance(reply, command_pb2.Reply)
    return next(_build_retries(command, reply), None) is not None


def _build_retries(
    command: command_pb2.Command, reply: command_pb2.Reply
) -> Iterator[tuple[int, command_pb2.Command]]:
    """Yield each command that needs a replacement request id, with its recipient's index."""
    if any(each.name.startswith(submissions.PREFIX) for each in command.append.document_changes):
        return  # Deleting an account does not undo the sending of its mail.
    is_delivery = reply.HasField("deliver")
    recipient_replies: Sequence[command_pb2.RecipientReply | command_pb2.Reply] = [reply]
    if is_delivery:
        recipient_replies = reply.deliver.recipients[:]
    for index, recipient_reply in enumerate(recipient_replies):
        if not recipient_reply.HasField("refusal"):
            continue
        request_id = incarnations.derive_replacement_id(command.request_id, recipient_reply.refusal)
        if request_id is None:
            continue
        retry = copy.copy(command)
        retry.request_id = request_id
        if is_delivery:
            del retry.deliver.recipients[:]
            retry.deliver.recipients.append(command.deliver.recipients[index])
        yield index, retry
