"""The UpdateMemberships, MoveMessages and CopyMessages RPCs."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.services import convert, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading.query_runner import QueryRunner
from mailraft.node.services.writing import mutations, selection, thread_selection
from mailraft.v1 import message_pb2
from mailraft.v1 import message_service_pb2 as pb
from mailraft.wire import feature_levels, limits, tokens

_COPY_MODES = pb.CopyMode.values()


async def UpdateMemberships(
    request: pb.UpdateMembershipsRequest, call: HandlerCall
) -> pb.UpdateMembershipsResponse:
    mutations.validate_request(request)
    selector = selection.parse_selector(request.messages)
    action = _build_update_action(request, selector)
    result = await mutations.commit_action(
        request, call, "update_memberships", action, selector.content
    )
    if result.is_pending:
        return pb.UpdateMembershipsResponse(served=result.served)
    outcome = result.reply.changed
    response = pb.UpdateMembershipsResponse(
        state=result.state,
        served=result.served,
        modified_ids=selection.list_modified_ids(outcome),
        modified_ranges=selection.list_modified_ranges(outcome),
        not_found_ids=selector.list_not_found_ids(outcome.not_found),
        remaining=selector.compute_remaining(outcome.resume_uid),
    )
    for each in outcome.changed:
        await call.step.checkpoint()
        response_message = response.changed.add(
            message_id=tokens.format_message_id(each.message),
            modseq=each.modseq,
            source_uid=each.uid,
        )
        convert.add_memberships(response_message.memberships, each.memberships)
    return response


class MoveHandler:
    def __init__(self, runner: QueryRunner) -> None:
        self._runner = runner

    async def MoveMessages(
        self, request: pb.MoveMessagesRequest, call: HandlerCall
    ) -> pb.MoveMessagesResponse:
        mutations.validate_request(request)
        selector = selection.parse_selector(request.messages, accepts_thread=True)
        requested = _build_move_action(request, selector)
        action = requested
        if selector.thread is not None:
            select = thread_selection.select_for_move
            action = await thread_selection.resolve(self._runner, request, requested, select, call)
        result = await mutations.commit_action(
            request, call, "move_messages", action, selector.content, requested_action=requested
        )
        if result.is_pending:
            return pb.MoveMessagesResponse(served=result.served)
        outcome = result.reply.mapped
        response = pb.MoveMessagesResponse(
            state=result.state,
            served=result.served,
            moved=[await _to_mapping(each, call) for each in outcome.mapped[:]],
            not_found_ids=selector.list_not_found_ids(outcome.not_found),
            remaining=selector.compute_remaining(outcome.resume_uid),
        )
        if selector.thread is not None:
            selector.report_thread(response, len(outcome.mapped), outcome.resume_message)
        return response


async def CopyMessages(
    request: pb.CopyMessagesRequest, call: HandlerCall
) -> pb.CopyMessagesResponse:
    mutations.validate_request(request)
    selector = selection.parse_selector(request.messages)
    if request.mode not in _COPY_MODES:
        raise validate.bad_field_error("mode", f"{request.mode} is not a valid copy mode")
    requested = command_pb2.CopyMessages(
        account_id=request.account_id,
        messages=selector.selection,
        target=_parse_target(request.target),
        duplicate=request.mode == pb.COPY_MODE_DUPLICATE,
    )
    # Fields that depend on the feature level are excluded from the fingerprint, so that a retry is
    # still recognized after the upgrade has been finalized.
    action = command_pb2.CopyMessages()
    action.CopyFrom(requested)
    if requested.duplicate and call.node.cluster.feature_level >= feature_levels.IMAP_COPIES:
        action.record_original, action.exceed_quota = True, request.exceed_quota
    result = await mutations.commit_action(
        request, call, "copy_messages", action, selector.content, requested_action=requested
    )
    if result.is_pending:
        return pb.CopyMessagesResponse(served=result.served)
    outcome = result.reply.mapped
    return pb.CopyMessagesResponse(
        state=result.state,
        served=result.served,
        copied=[await _to_mapping(each, call) for each in outcome.mapped[:]],
        not_found_ids=selector.list_not_found_ids(outcome.not_found),
        remaining=selector.compute_remaining(outcome.resume_uid),
    )


def _build_move_action(
    request: pb.MoveMessagesRequest, selector: selection.ParsedSelector
) -> command_pb2.MoveMessages:
    source = request.source_mailbox_id
    if request.messages.HasField("ids") and not source:
        raise validate.bad_field_error(
            "source_mailbox_id", "is required when messages are selected by id"
        )
    if selector.uid_set is not None and source not in {"", selector.uid_set.mailbox_id}:
        raise validate.bad_field_error(
            "source_mailbox_id", "must be empty or the mailbox that the UIDs refer to"
        )
    if selector.thread is not None and request.duplicate:
        raise validate.bad_field_error("duplicate", "cannot be combined with a thread")
    return command_pb2.MoveMessages(
        account_id=request.account_id,
        messages=selector.selection,
        source=validate.parse_mailbox_id(source) if source else 0,
        target=_parse_target(request.target),
        duplicate=request.duplicate,
    )


def _build_update_action(
    request: pb.UpdateMembershipsRequest, selector: selection.ParsedSelector
) -> command_pb2.UpdateMemberships:
    for field, requested in (
        ("remove_mailbox_ids", request.remove_mailbox_ids),
        ("deleted", [mark.mailbox_id for mark in request.deleted]),
    ):
        validate.check_unique(requested, field)
        if len(requested) > limits.TARGETS_PER_MESSAGE_MAX:
            raise validate.bad_field_error(
                field, f"must contain at most {limits.TARGETS_PER_MESSAGE_MAX} mailboxes"
            )
    action = command_pb2.UpdateMemberships(
        account_id=request.account_id,
        messages=selector.selection,
        add=validate.parse_targets(request.add, "add"),
        remove=map(validate.parse_mailbox_id, request.remove_mailbox_ids),
        add_keywords=validate.normalize_keywords(request.add_keywords[:], "add_keywords"),
        remove_keywords=validate.normalize_keywords(request.remove_keywords[:], "remove_keywords"),
    )
    for mark in request.deleted:
        action.deleted.add(mailbox=validate.parse_mailbox_id(mark.mailbox_id), deleted=mark.deleted)
    if request.HasField("unchanged_since"):
        action.unchanged_since = request.unchanged_since
    return action


def _parse_target(requested: message_pb2.MailboxTarget) -> command_pb2.Target:
    (target,) = validate.parse_targets([requested], "target")
    return target


async def _to_mapping(
    mapped: command_pb2.MappedMessage, call: HandlerCall
) -> message_pb2.MessageMapping:
    """Convert one source-to-target UID mapping, as COPYUID reports it (RFC 9051 section 7.1)."""
    await call.step.checkpoint()
    return message_pb2.MessageMapping(
        message_id=tokens.format_message_id(mapped.message),
        source_uid=mapped.source_uid,
        mailbox_id=tokens.format_mailbox_id(mapped.mailbox),
        uid_validity=mapped.uid_validity,
        uid=mapped.uid,
        new_message_id=tokens.format_message_id(mapped.new_message) if mapped.new_message else "",
    )
