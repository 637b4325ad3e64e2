"""The rights that each read needs from a delegate. A read without a rule is denied.

A rule runs in the view that the handler reads, before the handler looks at it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import filters, queries
from mailraft.node.mailstore.rights.delegate import (
    WHOLE_ACCOUNT,
    Delegate,
    hidden_mailbox_error,
    owner_only_error,
    rights_missing_error,
)
from mailraft.node.services import validate
from mailraft.v1 import common_pb2, error_pb2, search_pb2
from mailraft.wire import documents, rights

# Within one mailbox, these conditions depend on nothing but the message itself.
MESSAGE_CONDITIONS = frozenset(
    {
        *("has_keyword", "not_keyword", "deleted", "size_min_bytes", "size_below_bytes"),
        *("received", "saved", "sent", "header", "text", "has_attachment", "modseq_min", "ids"),
        "search",  # It resolves only the names of readable mailboxes.
    }
)
# A query is evaluated in an index of the readable mailboxes, where these reveal nothing either.
_QUERY_CONDITIONS = MESSAGE_CONDITIONS | {
    *("in_other_than", "thread_id", "all_in_thread_have_keyword"),
    *("some_in_thread_have_keyword", "none_in_thread_have_keyword"),
}


class ReadScope(NamedTuple):
    """A delegate, and the state of the account that it is about to read."""

    delegate: Delegate
    view: View
    account_id: str

    def require_id(self, mailbox_id: str, needed: int = rights.READ) -> None:
        """Require rights in the mailbox with an ID, or in the whole account if the ID is empty."""
        number = validate.parse_mailbox_id(mailbox_id) if mailbox_id else WHOLE_ACCOUNT
        self.delegate.require(number, needed)

    def require_named(self, holder: Any, needed: int = rights.READ) -> None:
        """Require rights in the mailbox that the oneof `mailbox` of a message names."""
        view, account_id = self.view, self.account_id
        if holder.WhichOneof("mailbox") in (None, "mailbox_id"):
            self.require_id(holder.mailbox_id, needed)
            return
        try:
            if holder.HasField("mailbox_role"):
                role = validate.check_role(holder.mailbox_role, "mailbox_role")
                record = queries.get_mailbox_by_role(view, account_id, role)
            else:
                record = queries.get_mailbox_by_path(view, account_id, holder.mailbox_path.names)
        except MailstoreError:
            raise hidden_mailbox_error() from None
        self.delegate.require(record.mailbox, needed)


def _check_message(scope: ReadScope, request: Any) -> None:
    number = validate.parse_message_id(request.message_id)
    if not scope.delegate.can_read(queries.get_message(scope.view, scope.account_id, number)):
        raise MailstoreError(error_pb2.ERROR_REASON_MESSAGE_NOT_FOUND, "no such message")


def _check_blob(scope: ReadScope, request: Any) -> None:
    if request.HasField("blob_id"):
        position = validate.parse_blob_id(request.blob_id)
        scope.delegate.require_blob(scope.view, account_key_prefix(scope.account_id), *position)
    else:
        _check_message(scope, request)


def _check_selection(scope: ReadScope, request: Any) -> None:
    # For a selection by ID, the handler reports the unreadable messages as not found.
    if not request.messages.HasField("ids"):
        scope.require_id(request.messages.uid_set.mailbox_id)


def _check_listing(scope: ReadScope, request: Any) -> None:
    scope.require_named(request)
    _check_filter(scope, request.filter)


def _check_search(scope: ReadScope, request: Any) -> None:
    scope.require_id(request.mailbox_id)
    _check_filter(scope, request.filter)
    if request.collapse_threads:
        _check_whole_account(scope, request)


def _check_query(
    scope: ReadScope, request: Any, allowed: frozenset[str] = _QUERY_CONDITIONS
) -> None:
    if request.query.HasField("mailbox"):
        scope.require_named(request.query)
    else:
        _check_any_mailbox(scope, request)
    _check_filter(scope, request.query.filter, allowed)
    _check_hide_deleted(scope, request.query)


def _check_query_page(scope: ReadScope, request: Any) -> None:
    _check_query(scope, request)
    if request.ids_only:  # The ID of a stored thread can name a hidden message.
        _check_whole_account(scope, request)


def _check_query_changes(scope: ReadScope, request: Any) -> None:
    # The MODSEQ of a message also rises with changes that the delegate is not told of.
    _check_query(scope, request, _QUERY_CONDITIONS - {"modseq_min"})
    if request.include_threads:
        _check_whole_account(scope, request)


def _check_filter(
    scope: ReadScope, root: search_pb2.MessageFilter, allowed: frozenset[str] = MESSAGE_CONDITIONS
) -> None:
    if root.ByteSize() > filters.FILTER_MAX_BYTES:
        raise validate.bad_field_error("filter", f"exceeds {filters.FILTER_MAX_BYTES} bytes")
    pending = [root]
    while pending:
        condition = pending.pop()
        match kind := condition.WhichOneof("condition"):
            case "all_of" | "any_of" | "none_of":
                pending += getattr(condition, kind).filters
            case "in_mailbox_id":
                scope.require_id(condition.in_mailbox_id)
            case "uid_set":
                scope.require_id(condition.uid_set.mailbox_id)
            case _ if kind is None or kind in allowed:
                pass
            case _:
                _check_whole_account(scope, root)


def _check_whole_account(scope: ReadScope, _request: Any) -> None:
    scope.delegate.require(WHOLE_ACCOUNT, rights.READ)


def _check_any_mailbox(scope: ReadScope, _request: Any) -> None:
    if not scope.delegate.reads_anything:
        raise rights_missing_error('the principal has the right "r" in no mailbox of the account')


def _check_hide_deleted(scope: ReadScope, request: Any) -> None:
    if request.hide_deleted:  # Whether a message is hidden depends on all of its mailboxes.
        _check_whole_account(scope, request)


def _check_threads(scope: ReadScope, request: Any) -> None:
    _check_any_mailbox(scope, request)
    _check_hide_deleted(scope, request)


def _check_changes(scope: ReadScope, request: Any) -> None:
    _check_any_mailbox(scope, request)
    _check_hide_deleted(scope, request)
    if {common_pb2.OBJECT_TYPE_ACCOUNT, common_pb2.OBJECT_TYPE_THREAD} & set(request.types):
        _check_whole_account(scope, request)
    if request.include_threads:
        _check_whole_account(scope, request)
    if common_pb2.OBJECT_TYPE_DOCUMENT in request.types:
        raise owner_only_error("follow the changes of documents")


RULES: Mapping[str, Callable[[ReadScope, Any], None]] = {
    "GetAccount": lambda scope, _: scope.delegate.require(WHOLE_ACCOUNT, rights.ADMINISTER),
    "GetMailbox": lambda scope, request: scope.require_named(request, 0),
    "ListMailboxes": _check_hide_deleted,  # The handler lists only mailboxes with the right l.
    "GetMessage": _check_message,
    "GetStructure": _check_message,
    "GetDisplayMessage": _check_message,
    "DownloadPart": _check_message,
    "GetBlob": _check_blob,
    "DownloadBlob": _check_blob,
    "BatchGetMessages": _check_selection,
    "ListMessages": _check_listing,
    "ListUids": ReadScope.require_named,
    "ListFlags": lambda scope, request: scope.require_id(request.uid_set.mailbox_id),
    "ListDerived": lambda scope, request: scope.require_id(request.uid_set.mailbox_id),
    "ListMailboxChanges": lambda scope, request: scope.require_id(request.mailbox_id),
    "SearchMessages": _check_search,
    "QueryMessages": _check_query_page,
    "ListQueryChanges": _check_query_changes,
    "SortUids": lambda scope, request: scope.require_id(request.mailbox_id),
    "BatchGetThreads": _check_threads,
    "GetDisplayThread": _check_any_mailbox,
    "ListChanges": _check_changes,
    "GetDocuments": lambda scope, request: scope.delegate.require_documents(
        map(documents.get_kind, request.names)
    ),
    "ListDocuments": lambda scope, request: scope.delegate.require_documents(
        documents.list_kinds(request.prefix)
    ),
    "ListRights": lambda scope, request: scope.require_id(request.mailbox_id, rights.ADMINISTER),
    "GetMyRights": lambda scope, request: scope.require_id(request.mailbox_id, 0),
}
