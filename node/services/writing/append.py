"""The AppendMessages RPC, which adds several messages to one account atomically."""

from __future__ import annotations

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.messages import threads
from mailraft.node.services import convert, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.reading import blob_source
from mailraft.node.services.rights import grantees
from mailraft.node.services.writing import documents, internal_time, mutations, pending_merges
from mailraft.node.services.writing.content import DecompressionBudget, prepare
from mailraft.v1 import change_pb2
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import bodies, feature_levels, limits, tokens
from mailraft.wire.data_kinds import DelegateAccess
from mailraft.wire.documents import get_kind

ITEMS_MAX = limits.APPEND_MESSAGES_MAX
_CAUSES = (
    change_pb2.CHANGE_CAUSE_DELIVERED,
    change_pb2.CHANGE_CAUSE_APPENDED,
    change_pb2.CHANGE_CAUSE_DRAFT_SAVED,
    change_pb2.CHANGE_CAUSE_SENT,
    change_pb2.CHANGE_CAUSE_IMPORTED,
    change_pb2.CHANGE_CAUSE_RENAMED,
    change_pb2.CHANGE_CAUSE_RESTORED,
    change_pb2.CHANGE_CAUSE_COPIED,
    change_pb2.CHANGE_CAUSE_MOVED,
)


async def AppendMessages(
    request: pb.AppendMessagesRequest, call: HandlerCall
) -> pb.AppendMessagesResponse:
    mutations.validate_request(request)
    # Reject a malformed token before reading bodies.
    mutations.parse_if_in_state(request.write_options)
    if not 1 <= len(request.messages) <= ITEMS_MAX:
        raise validate.bad_field_error("messages", f"must contain 1 to {ITEMS_MAX} messages")
    document_changes = documents.parse_changes(request.document_changes, "document_changes", call)
    replica = mutations.require_leader(request.account_id, call)
    action = _build_action(request, document_changes, call)
    budget, dictionary = (
        DecompressionBudget(),
        bodies.max_dictionary_for_level(call.node.cluster.feature_level),
    )
    grantee_ids = grantees.list_writer_ids(request.write_options, request.account_id)
    compressed_bodies: list[bytes] = []
    fingerprint_parts: list[bytes] = []
    for number, requested in enumerate(request.messages):
        await call.step.checkpoint()
        field = f"messages[{number}]"
        item = action.items.add()
        _copy_placement(requested, item, field, call)
        derived = requested.derived if requested.HasField("derived") else None
        match requested.WhichOneof("source"):
            case "content":
                content = await prepare(
                    requested.content, derived, budget, f"{field}.content", dictionary
                )
                content.fill(item, ordinal=len(compressed_bodies))
                compressed_bodies.append(content.compressed)
                fingerprint_parts.append(content.sha256)
            case "blob_id":
                blob = await blob_source.resolve_blob(
                    replica,
                    request.account_id,
                    request.request_id,
                    requested.blob_id,
                    derived,
                    budget,
                    call,
                    grantee_ids=grantee_ids,
                )
                item.blob.CopyFrom(blob.position)
                item.derived = blob.derived
                fingerprint_parts.append(blob.sha256)
            case _:
                raise validate.bad_field_error(field, "either content or blob_id must be set")
        if requested.thread_reference:
            _add_thread_reference(requested.thread_reference, item, field, call)
        if requested.answered_message_id:
            _add_answered_message(requested.answered_message_id, item, call)
        fingerprint_parts.append(
            mutations.fingerprint_placement(item.targets, item.keywords, item.internal_time_ms)
        )
        fingerprint_parts.append(b"deleted" if item.deleted else b"")
        if item.uid:
            fingerprint_parts.append(b"uid %d" % item.uid)
    action.cause = _choose_cause(request.cause, action, call)
    if document_changes:  # Without them, the fingerprint must be that of earlier releases.
        fingerprint_parts.append(documents.fingerprint_changes(document_changes))
    if request.replace_message_id:
        action.replaced_message = validate.parse_message_id(request.replace_message_id)
        fingerprint_parts.append(b"replace %d" % action.replaced_message)
    fingerprint = mutations.compute_fingerprint("append", *fingerprint_parts)
    result = await mutations.commit_action(
        request, call, "append", action, request_fingerprint=fingerprint, bodies=compressed_bodies
    )
    await pending_merges.finish(replica, request.account_id, call)
    response = pb.AppendMessagesResponse(state=result.state, served=result.served)
    if document_changes:
        response.document_etag = documents.make_new_etag(result)
    await _add_stored_messages(response, result.reply, call)
    return response


async def _add_stored_messages(
    response: pb.AppendMessagesResponse, reply: command_pb2.Reply, call: HandlerCall
) -> None:
    creation_index = reply.state.creation_index
    for stored in reply.append.messages:
        await call.step.checkpoint()
        response_message = response.messages.add(
            message_id=tokens.format_message_id(stored.message),
            blob_id=tokens.format_blob_id(stored.body.index, stored.body.ordinal, creation_index),
            thread_id=tokens.format_thread_id(stored.thread),
            size_bytes=stored.size_bytes,
        )
        convert.add_memberships(response_message.memberships, stored.memberships)


def _build_action(
    request: pb.AppendMessagesRequest,
    document_changes: list[command_pb2.DocumentChange],
    call: HandlerCall,
) -> command_pb2.Append:
    """Return a command without messages, with the options that the feature level allows."""
    action = command_pb2.Append(account_id=request.account_id, document_changes=document_changes)
    if call.node.cluster.feature_level >= feature_levels.IGNORE_QUOTA:
        action.ignore_quota = request.ignore_quota
    if call.node.cluster.feature_level >= feature_levels.QUOTA_GRACE:
        action.quota_grace_bytes = request.quota_grace_bytes
    if document_changes and call.node.cluster.feature_level >= feature_levels.SUBMISSIONS:
        kinds = (get_kind(each.name) for each in document_changes)
        action.is_submission = all(each.delegate_access is DelegateAccess.SEND_AS for each in kinds)
    return action


def _add_thread_reference(
    message_id: str, item: command_pb2.AppendItem, field: str, call: HandlerCall
) -> None:
    # The fingerprint omits the reference, because a retry may reach a node that does not know it.
    if "<" in message_id:
        raise validate.bad_field_error(
            f"{field}.thread_reference", "must be a Message-ID without angle brackets"
        )
    if call.node.cluster.feature_level >= feature_levels.THREAD_MERGES:
        threads.add_reference(item, message_id)


def _add_answered_message(message_id: str, item: command_pb2.AppendItem, call: HandlerCall) -> None:
    # The fingerprint omits the message for the same reason as a thread reference.
    number = validate.parse_message_id(message_id)
    if call.node.cluster.feature_level >= feature_levels.ANSWERED_MESSAGES:
        item.answered_message = number


def _choose_cause(requested: int, action: command_pb2.Append, call: HandlerCall) -> int:
    """Return the cause that the caller has stated, or DRAFT_SAVED for a plain append of drafts."""
    if requested and requested not in _CAUSES:
        names = ", ".join(map(change_pb2.ChangeCause.Name, _CAUSES))
        raise validate.bad_field_error("cause", f"must be one of {names}")
    if call.node.cluster.feature_level < feature_levels.FEED:
        return change_pb2.CHANGE_CAUSE_UNSPECIFIED
    is_plain = requested in {change_pb2.CHANGE_CAUSE_UNSPECIFIED, change_pb2.CHANGE_CAUSE_APPENDED}
    if is_plain and all("$draft" in item.keywords for item in action.items):
        return change_pb2.CHANGE_CAUSE_DRAFT_SAVED
    return requested


def _copy_placement(
    requested: pb.AppendItem, item: command_pb2.AppendItem, field: str, call: HandlerCall
) -> None:
    """Validate a message's mailboxes, flags, time and UID, and copy them into the command."""
    item.targets.extend(validate.parse_targets(requested.targets, f"{field}.targets"))
    item.keywords.extend(validate.normalize_keywords(requested.keywords, f"{field}.keywords"))
    internal_time.copy_into(item, requested, call)
    validate.check_internal_time(item.internal_time_ms, f"{field}.internal_time_ms")
    item.deleted, item.uid = requested.deleted, requested.uid
