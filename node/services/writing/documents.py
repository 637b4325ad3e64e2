"""The WriteDocuments RPC, and the conversion of the document changes that a request carries."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from mailraft.internal.v1 import command_pb2
from mailraft.node.mailstore.documents import validation
from mailraft.node.services import convert
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.writing import mutations
from mailraft.v1 import document_pb2 as pb


async def WriteDocuments(
    request: pb.WriteDocumentsRequest, call: HandlerCall
) -> pb.WriteDocumentsResponse:
    mutations.validate_request(request)
    changes = parse_changes(request.changes, "changes")
    action = command_pb2.WriteDocuments(account_id=request.account_id, document_changes=changes)
    result = await mutations.commit_action(
        request, call, "write_documents", action, request_fingerprint=fingerprint_changes(changes)
    )
    return pb.WriteDocumentsResponse(
        state=result.state, served=result.served, etag=make_new_etag(result)
    )


def parse_changes(
    requested: Sequence[pb.DocumentChange], field: str
) -> list[command_pb2.DocumentChange]:
    """Validate the document changes of a request and convert them for a command."""
    validation.check_change_count(len(requested), field)
    changes = [_parse_change(each) for each in requested]
    validation.check_changes(changes, field)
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
