"""The limits on the requests of the roles web, gateway and service, within their RPCs.

Each rule depends only on the request. A router can therefore enforce it before it combines the
request with those of other callers, after which a node no longer knows the role.
"""

from __future__ import annotations

from typing import Any, Final

from mailraft.v1 import document_pb2, mailbox_pb2
from mailraft.wire import errors, limits, submissions
from mailraft.wire.name_search import WEB_ACCOUNT
from mailraft.wire.server.permissions import list_document_changes

_WEB_PREFIX: Final = "web/"
_DOMAINS_PREFIX: Final = "domains/"
_GATEWAY_SETTINGS: Final = f"{_DOMAINS_PREFIX}gateway-settings"
_QUEUE_PREFIX: Final = "queue/"
_SUBMISSION_RECORDS: Final = f"{submissions.PREFIX}records/"
_WEB_WRITABLE: Final = (_WEB_PREFIX, "shares/", "sieve/out-of-office/")
_WEB_READABLE: Final = (*_WEB_WRITABLE, "former-names/", "sieve/scripts/")
_ACTIVE_SCRIPT: Final = "sieve/active"


def check_web_request(request: Any) -> None:
    """Raise MethodNotAllowedError if a request needs more rights than the web process has."""
    if _concerns_only_domains(request):
        return
    action = "read the content of these documents"
    match request:
        case document_pb2.GetDocumentsRequest():
            is_allowed = all(map(_is_readable, request.names))
        case document_pb2.ListDocumentsRequest(with_content=True):
            is_allowed = request.prefix.startswith(_WEB_READABLE)
        case document_pb2.ListDueDocumentsRequest(with_content=True):
            # The chunks of a queued message have no due time, so they are never listed.
            prefixes = (*_WEB_READABLE, _QUEUE_PREFIX)
            is_allowed = all(f"{each}/".startswith(prefixes) for each in request.collections)
        case document_pb2.WriteDocumentsRequest():
            is_allowed, action = all(map(_is_writable, request.changes)), "change these documents"
        case mailbox_pb2.DeleteMailboxRequest():
            is_allowed, action = not request.force, "delete a mailbox with its messages"
        case _:
            return
    if not is_allowed:
        raise errors.MethodNotAllowedError(f"the role web may not {action}")


def check_gateway_request(request: Any) -> None:
    """Raise MethodNotAllowedError if a request changes a domain or a record of the web process.

    Those records are authenticated, but a gateway could otherwise put back a revoked one.
    """
    if isinstance(request, document_pb2.WriteDocumentsRequest):
        changes = request.changes
    elif "document_changes" in request.DESCRIPTOR.fields_by_name:
        changes = request.document_changes
    else:
        return
    if any(each.name.startswith(_WEB_PREFIX) for each in changes):
        raise errors.MethodNotAllowedError(
            f"the role gateway may not change the documents in {_WEB_PREFIX}"
        )
    changes_domain = any(
        each.name.startswith(_DOMAINS_PREFIX) and each.name != _GATEWAY_SETTINGS for each in changes
    )
    if changes_domain and request.account_id == WEB_ACCOUNT:
        raise errors.MethodNotAllowedError("the role gateway may not change domains")
    if any(each.name == submissions.LIMITS_DOCUMENT for each in changes):
        raise errors.MethodNotAllowedError("the role gateway may not change sending limits")


def check_service_request(request: Any) -> None:
    """Raise MethodNotAllowedError if a request bypasses the checks of SubmissionService."""
    for each in list_document_changes(request):
        if submissions.is_submission_document(each.name):
            raise errors.MethodNotAllowedError(
                "only gateways and operators may change the documents of submitted mail"
            )


def list_changed_domains(request: Any) -> list[str]:
    """Return the documents of domains and of the address policy that a request changes."""
    is_write = isinstance(request, document_pb2.WriteDocumentsRequest)
    if not is_write or request.account_id != WEB_ACCOUNT:
        return []
    prefixes = (f"{_DOMAINS_PREFIX}names/", f"{_DOMAINS_PREFIX}policy")
    # The request has not been validated yet.
    changes = request.changes[: limits.DOCUMENTS_PER_CALL_MAX]
    names = (each.name[: limits.DOCUMENT_NAME_MAX_BYTES] for each in changes)
    return [each for each in names if each.startswith(prefixes)]


def _concerns_only_domains(request: Any) -> bool:
    match request:
        case document_pb2.GetDocumentsRequest():
            names = list(request.names)
        case document_pb2.ListDocumentsRequest():
            names = [request.prefix]
        case document_pb2.WriteDocumentsRequest():
            names = [each.name for each in request.changes]
        case _:
            return False
    # In any other account, documents with this prefix belong to an application.
    return request.account_id == WEB_ACCOUNT and all(
        each.startswith(_DOMAINS_PREFIX) for each in names
    )


def _is_queue_entry(name: str) -> bool:
    """Return whether a document is the envelope of a queued message, as opposed to a chunk."""
    return name.startswith(_QUEUE_PREFIX) and name.count("/") == 2


def _is_readable(name: str) -> bool:
    return name.startswith(_WEB_READABLE) or name == _ACTIVE_SCRIPT or _is_queue_entry(name)


def _is_writable(change: document_pb2.DocumentChange) -> bool:
    if change.name == _ACTIVE_SCRIPT:
        return change.HasField("delete")  # This deactivates a script, whereas a put activates one.
    if change.name.startswith(_SUBMISSION_RECORDS):
        # An expiry time marks a submission whose entry was deleted from the queue.
        return bool(change.update.expire_time_ms) and not change.update.due_time_ms
    if not change.name.startswith(_QUEUE_PREFIX):
        return change.name.startswith(_WEB_WRITABLE)
    # A put could give a message another recipient, and a due time would get a chunk listed.
    return change.HasField("delete") or (change.HasField("update") and _is_queue_entry(change.name))
