"""The ExpungeMessages and UndeleteMessages RPCs."""

from __future__ import annotations

import asyncio

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.messages import undelete
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, read_levels, stale_routes, validate
from mailraft.node.services.accounts import clearing
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing import mutations, selection
from mailraft.v1 import common_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import feature_levels, tokens


async def ExpungeMessages(
    request: pb.ExpungeMessagesRequest, call: HandlerCall
) -> pb.ExpungeMessagesResponse:
    mutations.validate_request(request)
    selector = selection.parse_selector(request.messages)
    if request.only_deleted and selector.uid_set is None:
        raise validate.bad_field_error("only_deleted", "requires a selection by UID")
    action = command_pb2.ExpungeMessages(
        account_id=request.account_id,
        messages=selector.selection,
        only_deleted=request.only_deleted,
    )
    result = await mutations.commit_action(
        request, call, "expunge_messages", action, selector.content
    )
    if result.is_pending:
        return pb.ExpungeMessagesResponse(served=result.served)
    outcome = result.reply.expunged
    return pb.ExpungeMessagesResponse(
        state=result.state,
        served=result.served,
        destroyed_ids=map(tokens.format_message_id, outcome.destroyed),
        vanished_ranges=outcome.vanished,
        highest_modseq=outcome.highest_modseq,
        not_found_ids=selector.list_not_found_ids(outcome.not_found),
        remaining=selector.compute_remaining(outcome.resume_uid),
    )


async def UndeleteMessages(
    request: pb.UndeleteMessagesRequest, call: HandlerCall
) -> pb.UndeleteMessagesResponse:
    """Restore expunged messages, or with `validate_only` list those that would be restored.

    A `validate_only` request is a read at the cluster's default consistency level.
    """
    mutations.validate_request(request)
    requested, unknown_ids = _build_undelete_command(request)
    replica = call.node.replica_for_account(request.account_id)
    if not request.validate_only:
        mutations.require_leader(request.account_id, call)
        # A new leader may not have applied the last deletions yet.
        await replica.read(common_pb2.CONSISTENCY_LINEARIZABLE, deadline_s=call.deadline_s)
    await clearing.finish(replica, request.account_id, call, requested.messages)
    if request.validate_only:
        options = common_pb2.ReadOptions(incarnation=request.write_options.incarnation)
        with stale_routes.owning(replica, request.account_id, call):
            snapshot = await read_levels.read_account(request.account_id, options, call)
            action = await _resolve_time_selector(replica, requested, call)
        now_ms = call.node.wall_ms()
        outcome = undelete.preview(replica.view, request.account_id, now_ms, action)
        state, served = snapshot.state, snapshot.served
    else:
        action = command_pb2.UndeleteMessages()
        with stale_routes.owning(replica, request.account_id, call):
            action.CopyFrom(await _resolve_time_selector(replica, requested, call))
        if call.node.cluster.feature_level >= feature_levels.IGNORE_QUOTA:
            action.ignore_quota = request.ignore_quota
        result = await mutations.commit_action(
            request, call, "undelete_messages", action, requested_action=requested
        )
        if result.is_pending:
            return pb.UndeleteMessagesResponse(served=result.served)
        outcome, state, served = result.reply.undeleted, result.state, result.served
    since = requested.HasField("since")
    if not since:
        unknown_ids += map(tokens.format_message_id, outcome.not_found)
    # `more` depends only on the command's stored reply, so a retry gets the same response.
    count = len(outcome.messages) + len(outcome.not_found)
    creation_index = tokens.decode_state(state).creation_index
    converter = convert.MessageConverter(
        replica.view, request.account_id, creation_index, convert.BASIC
    )
    return pb.UndeleteMessagesResponse(
        state=state,
        served=served,
        messages=map(converter.to_proto, outcome.messages),
        not_found_ids=unknown_ids,
        more=since and count >= rules.MESSAGES_PER_COMMAND_MAX,
    )


async def _resolve_time_selector(
    replica: Replica, requested: command_pb2.UndeleteMessages, call: HandlerCall
) -> command_pb2.UndeleteMessages:
    """Return the undelete command with a selection by time resolved to message numbers.

    The result lists at most as many messages as one command can restore. Any number of expired
    rows, which remain for up to an hour, can precede them. That is too much for the state machine
    to scan in one command, so this function scans them and yields to the event loop between pages.
    """
    if not requested.HasField("since"):
        return requested
    numbers: list[int] = []
    end = b""
    while True:
        now_ms = call.node.wall_ms()
        page, end = undelete.list_expunged_since(
            replica.view, requested.account_id, now_ms, requested.since, end
        )
        numbers += page
        if not end or len(numbers) >= rules.MESSAGES_PER_COMMAND_MAX:
            break
        await asyncio.sleep(0)
    action = command_pb2.UndeleteMessages()
    action.CopyFrom(requested)
    action.ClearField("since")
    action.messages.extend(numbers[: rules.MESSAGES_PER_COMMAND_MAX])
    return action


def _build_undelete_command(
    request: pb.UndeleteMessagesRequest,
) -> tuple[command_pb2.UndeleteMessages, list[str]]:
    action = command_pb2.UndeleteMessages(account_id=request.account_id)
    unknown_ids: list[str] = []
    match request.WhichOneof("selector"):
        case "ids":
            numbers, unknown_ids = selection.parse_message_ids(request.ids, "ids")
            action.messages.extend(numbers)
        case "expunged":
            requested = request.expunged
            action.since.SetInParent()
            action.since.from_ms = requested.from_ms
            if requested.mailbox_id:
                action.since.mailbox = validate.parse_mailbox_id(requested.mailbox_id)
        case _:
            raise validate.bad_field_error("ids", "either ids or expunged must be set")
    if request.HasField("target"):
        (target,) = validate.parse_targets([request.target], "target")
        action.target.CopyFrom(target)
    return action, unknown_ids
