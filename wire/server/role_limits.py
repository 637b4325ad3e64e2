"""The limits on the requests of the roles web, gateway and service, within their RPCs.

Each rule depends only on the request. A router can therefore enforce it before it combines the
request with those of other callers, after which a node no longer knows the role. The table in
mailraft.wire.documents states which documents each role may use.
"""

from __future__ import annotations

from typing import Any, Final

from mailraft.v1 import document_pb2, mailbox_pb2
from mailraft.wire import documents, errors, limits
from mailraft.wire.data_kinds import WebAccess
from mailraft.wire.server.permissions import list_document_changes

_READABLE: Final = (WebAccess.READ, WebAccess.READ_AND_DELETE, WebAccess.READ_AND_WRITE)


def check_web_request(request: Any) -> None:
    """Raise MethodNotAllowedError if a request needs more rights than the web process has."""
    action = "read the content of these documents"
    match request:
        case document_pb2.GetDocumentsRequest():
            is_allowed = all(_is_readable(each, request.account_id) for each in request.names)
        case document_pb2.ListDocumentsRequest(with_content=True):
            kinds = documents.list_kinds(request.prefix, request.account_id)
            is_allowed = all(each.web_access in _READABLE for each in kinds)
        case document_pb2.ListDueDocumentsRequest(with_content=True):
            is_allowed = all(map(_has_readable_due_documents, request.collections))
        case document_pb2.WriteDocumentsRequest():
            is_allowed = all(_is_writable(each, request.account_id) for each in request.changes)
            action = "change these documents"
        case mailbox_pb2.DeleteMailboxRequest():
            is_allowed = not request.force
            action = "delete a mailbox with its messages"
        case _:
            return
    if not is_allowed:
        raise errors.MethodNotAllowedError(f"the role web may not {action}")


def check_gateway_request(request: Any) -> None:
    """Raise MethodNotAllowedError if a request changes documents that gateways may only read."""
    _refuse_read_only_documents(request, "gateway")


def check_service_request(request: Any) -> None:
    """Raise MethodNotAllowedError if a request changes documents that services may only read."""
    _refuse_read_only_documents(request, "service")


def _refuse_read_only_documents(request: Any, role: str) -> None:
    for each in list_document_changes(request):
        kind = documents.get_kind(each.name, request.account_id)
        if role in kind.read_only_roles:
            raise errors.MethodNotAllowedError(f"the role {role} may not change {kind.description}")


def list_audited_documents(request: Any) -> list[str]:
    """Return the documents that a request changes and that the audit log must name."""
    if not isinstance(request, document_pb2.WriteDocumentsRequest):
        return []
    # The request has not been validated yet.
    changes = request.changes[: limits.DOCUMENTS_PER_CALL_MAX]
    names = (each.name[: limits.DOCUMENT_NAME_MAX_BYTES] for each in changes)
    return [each for each in names if documents.get_kind(each, request.account_id).is_audited]


def _is_queue_entry(name: str) -> bool:
    """Return whether a document of the queue is the envelope of a message, and not a chunk."""
    return name.count("/") == 2


def _is_readable(name: str, account_id: str) -> bool:
    access = documents.get_kind(name, account_id).web_access
    if access is WebAccess.MANAGE_QUEUE:
        return _is_queue_entry(name)
    return access in _READABLE


def _has_readable_due_documents(collection: str) -> bool:
    # The chunks of a queued message have no due time, so they are never listed.
    allowed = (*_READABLE, WebAccess.MANAGE_QUEUE)
    return all(each.web_access in allowed for each in documents.list_kinds(f"{collection}/"))


def _is_writable(change: document_pb2.DocumentChange, account_id: str) -> bool:
    match documents.get_kind(change.name, account_id).web_access:
        case WebAccess.READ_AND_WRITE:
            return True
        case WebAccess.READ_AND_DELETE:
            return change.HasField("delete")
        case WebAccess.EXPIRE:
            return bool(change.update.expire_time_ms) and not change.update.due_time_ms
        case WebAccess.MANAGE_QUEUE:
            # A put could give a message another recipient, and a due time would get a chunk listed.
            is_rescheduled = change.HasField("update") and _is_queue_entry(change.name)
            return is_rescheduled or change.HasField("delete")
        case _:
            return False
