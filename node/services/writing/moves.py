"""The UpdateMemberships, MoveMessages and CopyMessages RPCs."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import convert, validate
from mailraft.node.services.base import Call
from mailraft.node.services.writing import mutations, selection
from mailraft.v1 import message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import feature_levels, limits, tokens

_COPY_MODES = pb.CopyMode.values()


async def UpdateMemberships(
    request: pb.UpdateMembershipsRequest, call: Call
) -> pb.UpdateMembershipsResponse:
    mutations.check(request)
    chosen = selection.chosen(request.messages)
    action = _update(request, chosen)
    done = await mutations.change(request, call, "update_memberships", action, chosen.content)
    if done.is_pending:
        return pb.UpdateMembershipsResponse(served=done.served)
    outcome = done.reply.changed
    response = pb.UpdateMembershipsResponse(
        state=done.state,
        served=done.served,
        modified_ids=selection.modified_ids(outcome),
        modified_ranges=selection.modified_ranges(outcome),
        not_found_ids=chosen.not_found_ids(outcome.not_found),
        remaining=chosen.remaining(outcome.resume_uid),
    )
    for each in outcome.changed:
        await call.step.give_way()
        shown = response.changed.add(
            message_id=tokens.message_id(each.message), modseq=each.modseq, source_uid=each.uid
        )
        convert.add_memberships(shown.memberships, each.memberships)
    return response


async def MoveMessages(request: pb.MoveMessagesRequest, call: Call) -> pb.MoveMessagesResponse:
    mutations.check(request)
    chosen = selection.chosen(request.messages)
    source = request.source_mailbox_id
    if chosen.uid_set is None and not source:
        raise validate.bad("source_mailbox_id", "is required when messages are selected by id")
    if chosen.uid_set is not None and source not in {"", chosen.uid_set.mailbox_id}:
        raise validate.bad(
            "source_mailbox_id", "must be empty or the mailbox that the UIDs refer to"
        )
    action = command_pb2.MoveMessages(
        account_id=request.account_id,
        messages=chosen.selection,
        source=validate.mailbox_id(source) if source else 0,
        target=_target(request.target),
        duplicate=request.duplicate,
    )
    done = await mutations.change(request, call, "move_messages", action, chosen.content)
    if done.is_pending:
        return pb.MoveMessagesResponse(served=done.served)
    outcome = done.reply.mapped
    return pb.MoveMessagesResponse(
        state=done.state,
        served=done.served,
        moved=[await _mapping(each, call) for each in outcome.mapped[:]],
        not_found_ids=chosen.not_found_ids(outcome.not_found),
        remaining=chosen.remaining(outcome.resume_uid),
    )


async def CopyMessages(request: pb.CopyMessagesRequest, call: Call) -> pb.CopyMessagesResponse:
    mutations.check(request)
    chosen = selection.chosen(request.messages)
    if request.mode not in _COPY_MODES:
        raise validate.bad("mode", f"{request.mode} is not a valid copy mode")
    asked = command_pb2.CopyMessages(
        account_id=request.account_id,
        messages=chosen.selection,
        target=_target(request.target),
        duplicate=request.mode == pb.COPY_MODE_DUPLICATE,
    )
    # Fields that depend on the feature level are excluded from the fingerprint, so that a retry is
    # still recognized after the upgrade has been finalized.
    action = command_pb2.CopyMessages()
    action.CopyFrom(asked)
    if asked.duplicate and call.node.cluster.feature_level >= feature_levels.IMAP_COPIES:
        action.record_original, action.exceed_quota = True, request.exceed_quota
    done = await mutations.change(
        request, call, "copy_messages", action, chosen.content, asked=asked
    )
    if done.is_pending:
        return pb.CopyMessagesResponse(served=done.served)
    outcome = done.reply.mapped
    return pb.CopyMessagesResponse(
        state=done.state,
        served=done.served,
        copied=[await _mapping(each, call) for each in outcome.mapped[:]],
        not_found_ids=chosen.not_found_ids(outcome.not_found),
        remaining=chosen.remaining(outcome.resume_uid),
    )


def _update(
    request: pb.UpdateMembershipsRequest, chosen: selection.Chosen
) -> command_pb2.UpdateMemberships:
    for field, asked in (
        ("remove_mailbox_ids", request.remove_mailbox_ids),
        ("deleted", [mark.mailbox_id for mark in request.deleted]),
    ):
        validate.unique(asked, field)
        if len(asked) > limits.TARGETS_PER_MESSAGE_MAX:
            raise validate.bad(
                field, f"must contain at most {limits.TARGETS_PER_MESSAGE_MAX} mailboxes"
            )
    action = command_pb2.UpdateMemberships(
        account_id=request.account_id,
        messages=chosen.selection,
        add=validate.targets(request.add, "add"),
        remove=map(validate.mailbox_id, request.remove_mailbox_ids),
    )
    for mark in request.deleted:
        action.deleted.add(mailbox=validate.mailbox_id(mark.mailbox_id), deleted=mark.deleted)
    if request.HasField("unchanged_since"):
        action.unchanged_since = request.unchanged_since
    return action


def _target(asked: message_pb2.MailboxTarget) -> command_pb2.Target:
    (target,) = validate.targets([asked], "target")
    return target


async def _mapping(mapped: command_pb2.MappedMessage, call: Call) -> message_pb2.MessageMapping:
    """Convert one source-to-target UID mapping, as COPYUID reports it (RFC 9051 section 7.1)."""
    await call.step.give_way()
    return message_pb2.MessageMapping(
        message_id=tokens.message_id(mapped.message),
        source_uid=mapped.source_uid,
        mailbox_id=tokens.mailbox_id(mapped.mailbox),
        uid_validity=mapped.uid_validity,
        uid=mapped.uid,
        new_message_id=tokens.message_id(mapped.new_message) if mapped.new_message else "",
    )
