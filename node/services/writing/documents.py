"""The WriteDocuments RPC, and the conversion of the document changes that a request carries."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore import rules
from mailraft.node.mailstore.documents import validation
from mailraft.node.services import convert, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.full_suppression_lists import FullSuppressionLists
from mailraft.node.services.writing import mutations
from mailraft.v1 import change_pb2
from mailraft.v1 import document_pb2 as pb
from mailraft.wire import errors, feature_levels, submission_events
from mailraft.wire.documents import SUBMISSION_RECORDS

_EVENTS_MAX = 1_001  # Each recipient has one, and a complaint may name none of them.


class DocumentWriteHandler:
    def __init__(self, full_lists: FullSuppressionLists) -> None:
        self._full_lists = full_lists

    async def WriteDocuments(
        self, request: pb.WriteDocumentsRequest, call: HandlerCall
    ) -> pb.WriteDocumentsResponse:
        mutations.validate_request(request)
        changes = parse_changes(request.changes, "changes", call)
        action = command_pb2.WriteDocuments(account_id=request.account_id, document_changes=changes)
        fingerprint = fingerprint_changes(changes)
        try:
            result = await mutations.commit_action(
                request, call, "write_documents", action, request_fingerprint=fingerprint
            )
        except errors.LimitReachedError as error:
            self._full_lists.observe_refusal(request.account_id, error)
            raise
        return pb.WriteDocumentsResponse(
            state=result.state, served=result.served, etag=make_new_etag(result)
        )


def parse_changes(
    requested: Sequence[pb.DocumentChange], field: str, call: HandlerCall
) -> list[command_pb2.DocumentChange]:
    """Validate the document changes of a request and convert them for a command."""
    validation.check_change_count(len(requested), field)
    changes = [_parse_change(each) for each in requested]
    validation.check_changes(changes, field)
    for number, each in enumerate(requested):
        if not each.HasField("submission_changes"):
            continue
        _check_submission_changes(each, f"{field}[{number}].submission_changes")
        # The status must be stored at every level. Below this one, nobody can ask for its events.
        if call.node.cluster.feature_level >= feature_levels.SUBMISSION_EVENTS:
            changes[number].submission_changes = each.submission_changes.SerializeToString()
        if call.node.cluster.feature_level >= feature_levels.RENAME_HISTORY:
            changes[number].with_rename_history = True
    return changes


def fingerprint_changes(changes: Sequence[command_pb2.DocumentChange]) -> bytes:
    """Return the fingerprint of document changes. As in every write, it omits preconditions."""
    parts: list[bytes | str | int] = []
    for change in changes:
        parts += change.name, change.operation, hashlib.sha256(change.content).digest()
        parts.append(change.expire_ms if change.HasField("expire_ms") else "")
        parts.append(change.due_ms if change.HasField("due_ms") else "")
    return mutations.compute_fingerprint("write_documents", *parts)


def make_new_etag(result: mutations.WriteResult) -> str:
    """Return the etag of the documents that a write put or updated, or "" if it is pending."""
    if result.is_pending:
        return ""
    state = result.reply.state
    return convert.make_etag(state.restore_epoch, state.creation_index, state.modseq)


def _check_submission_changes(change: pb.DocumentChange, field: str) -> None:
    """Raise BAD_FIELD unless the events are bounded, and come with the status that they report.

    The right to change the record of a submission thereby decides who may write its events.
    """
    events = change.submission_changes
    if change.name != SUBMISSION_RECORDS.prefix + events.submission_id:
        raise validate.bad_field_error(field, "must belong to the record of its submission")
    if len(events.changes) > _EVENTS_MAX or events.ByteSize() > rules.DOCUMENT_MAX_BYTES:
        raise validate.bad_field_error(field, "is too large")
    if any(each.cause not in submission_events.CAUSES for each in events.changes):
        raise validate.bad_field_error(field, "must have only the causes of submissions")
    submission_events.check_labels(events.labels, f"{field}.labels")
    if change.HasField("put"):
        return
    # The web process may mark a record as cancelled, but must not report anything else.
    cancellation = pb.SubmissionChanges(submission_id=events.submission_id)
    cancellation.changes.add(cause=change_pb2.CHANGE_CAUSE_SUBMISSION_CANCELLED)
    if not change.update.expire_time_ms or events != cancellation:
        raise validate.bad_field_error(field, "must come with the content of the record")


def _parse_change(requested: pb.DocumentChange) -> command_pb2.DocumentChange:
    change = command_pb2.DocumentChange(name=requested.name, if_absent=requested.if_absent)
    if requested.HasField("if_etag"):
        change.if_object.CopyFrom(convert.parse_etag(requested.if_etag))
    match requested.WhichOneof("operation"):
        case "put":
            change.operation = command_pb2.DOCUMENT_OPERATION_PUT
            change.content = requested.put.content
            change.expire_ms = requested.put.expire_time_ms
            change.due_ms = requested.put.due_time_ms
        case "update":
            change.operation = command_pb2.DOCUMENT_OPERATION_UPDATE
            if requested.update.HasField("expire_time_ms"):
                change.expire_ms = requested.update.expire_time_ms
            if requested.update.HasField("due_time_ms"):
                change.due_ms = requested.update.due_time_ms
        case "delete":
            change.operation = command_pb2.DOCUMENT_OPERATION_DELETE
        case "check":
            change.operation = command_pb2.DOCUMENT_OPERATION_CHECK
        case None:  # The validation rejects a change without an operation.
            pass
    return change
