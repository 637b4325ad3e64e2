"""The handlers of MailboxService, which creates, reads, updates, deletes and lists mailboxes."""

from __future__ import annotations

import contextlib

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import HandlerCall, ResponseBudget
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2, message_service_pb2
from mailraft.v1 import mailbox_pb2 as pb
from mailraft.wire import errors, feature_levels, limits, tokens

_INBOX = "INBOX"
_UPDATABLE_FIELDS = (
    "parent_id",
    "name",
    "role",
    "subscribed",
    "sort_order",
    "retention",
    "attributes",
    "uid_validity",
    "uid_next",
    "highest_modseq",
)


async def CreateMailbox(
    request: pb.CreateMailboxRequest, call: HandlerCall
) -> pb.CreateMailboxResponse:
    mutations.validate_request(request)
    requested = request.mailbox
    validate.check_mailbox_name(requested.name, "mailbox.name")
    validate.check_attributes(requested.attributes, "mailbox.attributes")
    action = command_pb2.CreateMailbox(
        account_id=request.account_id,
        parent=validate.parse_mailbox_id(requested.parent_id) if requested.parent_id else 0,
        name=requested.name,
        role=validate.check_role(requested.role, "mailbox.role") if requested.role else 0,
        subscribed=requested.subscribed,
        sort_order=requested.sort_order,
        attributes=convert.to_attribute_records(requested.attributes.items()),
    )
    if requested.HasField("retention"):
        action.retention.CopyFrom(convert.to_retention_rule(requested.retention))
    _check_inbox(action, call)
    result = await mutations.commit_action(request, call, "create_mailbox", action)
    if result.is_pending:
        return pb.CreateMailboxResponse(served=result.served)
    return pb.CreateMailboxResponse(
        state=result.state,
        served=result.served,
        mailbox=convert.to_mailbox(result.reply.mailbox, result.reply.state),
    )


async def GetMailbox(request: pb.GetMailboxRequest, call: HandlerCall) -> pb.GetMailboxResponse:
    validate.check_account_id(request.account_id)
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    record = find_requested_mailbox(snapshot.view, request)
    state = queries.get_account_state(snapshot.view, request.account_id)
    keywords = queries.list_keywords(snapshot.view, request.account_id, record.mailbox)
    return pb.GetMailboxResponse(
        state=snapshot.state,
        served=snapshot.served,
        mailbox=convert.to_mailbox(record, state, keywords),
    )


async def UpdateMailbox(
    request: pb.UpdateMailboxRequest, call: HandlerCall
) -> pb.UpdateMailboxResponse:
    mutations.validate_request(request)
    action = _build_update_action(request)
    if action.HasField("name") or action.HasField("parent"):
        _check_inbox(action, call)
    result = await mutations.commit_action(
        request, call, "update_mailbox", action, if_object=request.mailbox.etag
    )
    if result.is_pending:
        return pb.UpdateMailboxResponse(served=result.served)
    view = call.node.replica_for_account(request.account_id).view
    keywords = queries.list_keywords(view, request.account_id, action.mailbox)
    return pb.UpdateMailboxResponse(
        state=result.state,
        served=result.served,
        mailbox=convert.to_mailbox(result.reply.mailbox, result.reply.state, keywords),
    )


async def DeleteMailbox(
    request: pb.DeleteMailboxRequest, call: HandlerCall
) -> pb.DeleteMailboxResponse:
    mutations.validate_request(request)
    requested = command_pb2.DeleteMailbox(
        account_id=request.account_id,
        mailbox=validate.parse_mailbox_id(request.mailbox_id),
        force=request.force,
    )
    action = command_pb2.DeleteMailbox()
    action.CopyFrom(requested)
    action.keep_tombstone = call.node.cluster.feature_level >= feature_levels.MAILBOX_TOMBSTONES
    result = await mutations.commit_action(
        request, call, "delete_mailbox", action, requested_action=requested, if_object=request.etag
    )
    return pb.DeleteMailboxResponse(state=result.state, served=result.served)


async def ListMailboxes(
    request: pb.ListMailboxesRequest, call: HandlerCall
) -> pb.ListMailboxesResponse:
    """Return a page of an account's mailboxes in the order of their creation."""
    validate.check_account_id(request.account_id)
    token_scope = ("ListMailboxes", request.account_id)
    after = 0
    if request.page_token:
        after = int.from_bytes(tokens.decode_page_token(request.page_token, token_scope))
    snapshot = await read_levels.read_account(request.account_id, request.read_options, call)
    state = queries.get_account_state(snapshot.view, request.account_id)
    page_size = validate.resolve_page_size(request.page_size)
    if request.descendants_of:
        superior = validate.parse_mailbox_id(request.descendants_of)
        records, next_after = queries.list_descendants(
            snapshot.view, request.account_id, superior, after, page_size
        )
    else:
        records, next_after = queries.list_mailboxes(
            snapshot.view, request.account_id, after, page_size
        )
    response = pb.ListMailboxesResponse(state=snapshot.state, served=snapshot.served)
    budget = ResponseBudget()
    for record in records:
        keywords = queries.list_keywords(snapshot.view, request.account_id, record.mailbox)
        mailbox = convert.to_mailbox(record, state, keywords)
        if not budget.take(mailbox.ByteSize()):
            next_after = after
            break
        response.mailboxes.append(mailbox)
        after = record.mailbox
    if next_after:
        response.next_page_token = tokens.encode_page_token(token_scope, next_after.to_bytes(4))
    return response


def find_requested_mailbox(
    view: View,
    request: pb.GetMailboxRequest
    | message_service_pb2.ListMessagesRequest
    | message_service_pb2.ListUidsRequest,
) -> record_pb2.MailboxRecord:
    """Return the mailbox that a request identifies by id, role or path.

    Raises UID_VALIDITY_MISMATCH if the request specifies a UIDVALIDITY that the mailbox does not
    have.
    """
    match request.WhichOneof("mailbox"):
        case "mailbox_id":
            number = validate.parse_mailbox_id(request.mailbox_id)
            record = queries.get_mailbox(view, request.account_id, number)
        case "mailbox_role":
            role = validate.check_role(request.mailbox_role, "mailbox_role")
            record = queries.get_mailbox_by_role(view, request.account_id, role)
        case "mailbox_path" if isinstance(request, pb.GetMailboxRequest):
            names = request.mailbox_path.names
            if not 1 <= len(names) <= limits.MAILBOX_DEPTH_MAX:
                raise validate.bad_field_error(
                    "mailbox_path", f"must contain 1 to {limits.MAILBOX_DEPTH_MAX} names"
                )
            record = queries.get_mailbox_by_path(view, request.account_id, names)
        case _:
            raise validate.bad_field_error(
                "mailbox_id", "either mailbox_id or mailbox_role must be set"
            )
    if not isinstance(request, pb.GetMailboxRequest) and request.uid_validity:
        queries.check_uid_validity(record, request.uid_validity)
    return record


def _check_inbox(
    action: command_pb2.CreateMailbox | command_pb2.UpdateMailbox, call: HandlerCall
) -> None:
    """Raise MailboxExistsError if the action would create a second top-level INBOX.

    The name INBOX is case-insensitive (RFC 9051 section 5.1). A mailbox that already has such a
    name may keep it.
    """
    replica = call.node.replica_for_account(action.account_id)
    # Other errors, including NOT_LEADER on a follower, are reported when the command is proposed.
    with contextlib.suppress(MailstoreError):
        if replica.leadership.leading and _is_second_inbox(action, replica.view):
            raise errors.MailboxExistsError(
                "a mailbox named INBOX already exists (this name is case-insensitive)"
            )


def _is_second_inbox(
    action: command_pb2.CreateMailbox | command_pb2.UpdateMailbox, view: View
) -> bool:
    parent, name, number = action.parent, action.name, 0
    if isinstance(action, command_pb2.UpdateMailbox):
        number = action.mailbox
        current = queries.get_mailbox(view, action.account_id, number)
        parent = parent if action.HasField("parent") else current.parent
        name = name if action.HasField("name") else current.name
        if (parent, name) == (current.parent, current.name):
            return False
    if parent or name.upper() != _INBOX:
        return False
    inbox = queries.get_mailbox_by_role(view, action.account_id, common_pb2.MAILBOX_ROLE_INBOX)
    return inbox.mailbox != number and not inbox.parent and inbox.name.upper() == _INBOX


def _build_update_action(request: pb.UpdateMailboxRequest) -> command_pb2.UpdateMailbox:
    paths, requested = set(request.update_mask.paths), request.mailbox
    if not paths or not paths <= set(_UPDATABLE_FIELDS):
        raise validate.bad_field_error(
            "update_mask", f"must contain one or more of: {', '.join(_UPDATABLE_FIELDS)}"
        )
    action = command_pb2.UpdateMailbox(
        account_id=request.account_id, mailbox=validate.parse_mailbox_id(requested.id)
    )
    if "parent_id" in paths:
        action.parent = validate.parse_mailbox_id(requested.parent_id) if requested.parent_id else 0
    if "name" in paths:
        validate.check_mailbox_name(requested.name, "mailbox.name")
        action.name = requested.name
    if "role" in paths:
        action.role = validate.check_role(requested.role, "mailbox.role") if requested.role else 0
    if "subscribed" in paths:
        action.subscribed = requested.subscribed
    if "sort_order" in paths:
        action.sort_order = requested.sort_order
    if "retention" in paths:
        action.set_retention = True
        if requested.HasField("retention"):
            action.retention.CopyFrom(convert.to_retention_rule(requested.retention))
    if "attributes" in paths:
        validate.check_attributes(requested.attributes, "mailbox.attributes")
        action.set_attributes = True
        action.attributes.extend(convert.to_attribute_records(requested.attributes.items()))
    _copy_imported_counters(action, requested, paths)
    return action


def _copy_imported_counters(
    action: command_pb2.UpdateMailbox, requested: pb.Mailbox, paths: set[str]
) -> None:
    """Copy the UIDVALIDITY, UIDNEXT and HIGHESTMODSEQ of an imported mailbox into the action."""
    action.uid_validity = requested.uid_validity if "uid_validity" in paths else 0
    action.uid_next = requested.uid_next if "uid_next" in paths else 0
    if "highest_modseq" in paths:
        if not 1 <= requested.highest_modseq <= limits.MODSEQ_FLOOR_MAX:
            raise validate.bad_field_error(
                "mailbox.highest_modseq", f"must be 1 to {limits.MODSEQ_FLOOR_MAX}"
            )
        action.modseq_floor = requested.highest_modseq
    if "uid_validity" in paths and not requested.uid_validity:
        raise validate.bad_field_error("mailbox.uid_validity", "must not be 0")
