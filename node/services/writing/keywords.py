"""The ModifyKeywords RPC, which changes the flags and keywords of messages."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import validate
from mailraft.node.services.base import Call
from mailraft.node.services.writing import mutations, selection
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import tokens


async def ModifyKeywords(
    request: pb.ModifyKeywordsRequest, call: Call
) -> pb.ModifyKeywordsResponse:
    mutations.check(request)
    chosen = selection.chosen(request.messages)
    action = _action(request, chosen)
    done = await mutations.change(request, call, "modify_keywords", action, chosen.content)
    if done.is_pending:
        return pb.ModifyKeywordsResponse(served=done.served)
    outcome = done.reply.changed
    # Assigning fields is faster than passing them to the constructor.
    response = pb.ModifyKeywordsResponse()
    response.state = done.state
    response.served.CopyFrom(done.served)
    for changed in outcome.changed[:]:
        await call.step.give_way()
        _show(changed, response.changed.add())
    if outcome.modified:
        response.modified_ids.extend(selection.modified_ids(outcome))
        response.modified_ranges.extend(selection.modified_ranges(outcome))
    if not_found := chosen.not_found_ids(outcome.not_found[:]):
        response.not_found_ids.extend(not_found)
    if (remaining := chosen.remaining(outcome.resume_uid)) is not None:
        response.remaining.CopyFrom(remaining)
    return response


def _action(
    request: pb.ModifyKeywordsRequest, chosen: selection.Chosen
) -> command_pb2.ModifyKeywords:
    add = validate.keywords(request.add[:], "add")
    remove = validate.keywords(request.remove[:], "remove")
    action = command_pb2.ModifyKeywords(
        account_id=request.account_id, messages=chosen.selection, add=add, remove=remove
    )
    if request.HasField("replace"):
        action.replace = True
        action.keywords.extend(validate.keywords(request.replace.keywords, "replace.keywords"))
    if not set(add).isdisjoint(remove):
        raise validate.bad("add", "a keyword cannot be both added and removed")
    if action.replace and (add or remove):
        raise validate.bad("replace", "cannot be combined with add or remove")
    if request.HasField("unchanged_since"):
        action.unchanged_since = request.unchanged_since
    if request.HasField("deleted"):
        if chosen.uid_set is None:
            raise validate.bad(
                "deleted", "requires a selection by UID, because the Deleted flag is per mailbox"
            )
        action.deleted = request.deleted
    return action


def _show(changed: command_pb2.ChangedMessage, shown: pb.KeywordChange) -> None:
    shown.message_id = tokens.message_id(changed.message)
    shown.modseq, shown.uid, shown.deleted = changed.modseq, changed.uid, changed.deleted
    shown.keywords.extend(changed.keywords[:])
