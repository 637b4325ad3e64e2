"""The ExpungeMessages and UndeleteMessages RPCs."""

from __future__ import annotations

import asyncio

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.messages import undelete
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import Call
from mailraft.node.services.writing import mutations, selection
from mailraft.v1 import common_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import tokens


async def ExpungeMessages(
    request: pb.ExpungeMessagesRequest, call: Call
) -> pb.ExpungeMessagesResponse:
    mutations.check(request)
    chosen = selection.chosen(request.messages)
    if request.only_deleted and chosen.uid_set is None:
        raise validate.bad("only_deleted", "requires a selection by UID")
    action = command_pb2.ExpungeMessages(
        account_id=request.account_id,
        messages=chosen.selection,
        only_deleted=request.only_deleted,
    )
    done = await mutations.change(request, call, "expunge_messages", action, chosen.content)
    if done.is_pending:
        return pb.ExpungeMessagesResponse(served=done.served)
    outcome = done.reply.expunged
    return pb.ExpungeMessagesResponse(
        state=done.state,
        served=done.served,
        destroyed_ids=map(tokens.message_id, outcome.destroyed),
        vanished_ranges=outcome.vanished,
        highest_modseq=outcome.highest_modseq,
        not_found_ids=chosen.not_found_ids(outcome.not_found),
        remaining=chosen.remaining(outcome.resume_uid),
    )


async def UndeleteMessages(
    request: pb.UndeleteMessagesRequest, call: Call
) -> pb.UndeleteMessagesResponse:
    """Restore expunged messages, or with `validate_only` list those that would be restored.

    A `validate_only` request is a read at the cluster's default consistency level.
    """
    mutations.check(request)
    asked, unknown = _undelete(request)
    replica = call.node.replica_for_account(request.account_id)
    if not request.validate_only:
        mutations.leader(request.account_id, call)
        # A new leader may not have applied the last deletions yet.
        await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    await clearing.finish(replica, request.account_id, call, asked.messages)
    if request.validate_only:
        options = common_pb2.ReadOptions(incarnation=request.write_options.incarnation)
        at = await read_levels.read(request.account_id, options, call)
        action = await _named(replica, asked, call)
        now_ms = call.node.wall_ms()
        outcome = undelete.preview(replica.view, request.account_id, now_ms, action)
        state, served = at.state, at.served
    else:
        action = await _named(replica, asked, call)
        done = await mutations.change(request, call, "undelete_messages", action, asked=asked)
        if done.is_pending:
            return pb.UndeleteMessagesResponse(served=done.served)
        outcome, state, served = done.reply.undeleted, done.state, done.served
    since = asked.HasField("since")
    if not since:
        unknown += map(tokens.message_id, outcome.not_found)
    # `more` depends only on the command's stored reply, so a retry gets the same response.
    count = len(outcome.messages) + len(outcome.not_found)
    show = convert.Messages(replica.view, request.account_id, convert.BASIC)
    return pb.UndeleteMessagesResponse(
        state=state,
        served=served,
        messages=map(show.show, outcome.messages),
        not_found_ids=unknown,
        more=since and count >= rules.MESSAGES_PER_COMMAND_MAX,
    )


async def _named(
    replica: Replica, asked: command_pb2.UndeleteMessages, call: Call
) -> command_pb2.UndeleteMessages:
    """Return the undelete command with a selection by time resolved to message numbers.

    The result lists at most as many messages as one command can restore. Any number of expired
    rows, which remain for up to an hour, can precede them. That is too much for the state machine
    to scan in one command, so this function scans them and yields to the event loop between pages.
    """
    if not asked.HasField("since"):
        return asked
    found: list[int] = []
    end = b""
    while True:
        now_ms = call.node.wall_ms()
        more, end = undelete.since(replica.view, asked.account_id, now_ms, asked.since, end)
        found += more
        if not end or len(found) >= rules.MESSAGES_PER_COMMAND_MAX:
            break
        await asyncio.sleep(0)
    action = command_pb2.UndeleteMessages()
    action.CopyFrom(asked)
    action.ClearField("since")
    action.messages.extend(found[: rules.MESSAGES_PER_COMMAND_MAX])
    return action


def _undelete(
    request: pb.UndeleteMessagesRequest,
) -> tuple[command_pb2.UndeleteMessages, list[str]]:
    action = command_pb2.UndeleteMessages(account_id=request.account_id)
    unknown: list[str] = []
    match request.WhichOneof("selector"):
        case "ids":
            numbers, unknown = selection.message_ids(request.ids, "ids")
            action.messages.extend(numbers)
        case "expunged":
            asked = request.expunged
            action.since.SetInParent()
            action.since.from_ms = asked.from_ms
            if asked.mailbox_id:
                action.since.mailbox = validate.mailbox_id(asked.mailbox_id)
        case _:
            raise validate.bad("ids", "either ids or expunged must be set")
    if request.HasField("target"):
        (target,) = validate.targets([request.target], "target")
        action.target.CopyFrom(target)
    return action, unknown
