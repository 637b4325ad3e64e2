"""The handlers of MailboxService, which creates, reads, updates, deletes and lists mailboxes."""

from __future__ import annotations

import contextlib

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import queries
from mailraft.node.services import convert, read_levels, validate
from mailraft.node.services.base import Call, ReplyRoom
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2, message_service_pb2
from mailraft.v1 import mailbox_pb2 as pb
from mailraft.wire import errors, limits, tokens

_INBOX = "INBOX"
_MASK = (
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


async def CreateMailbox(request: pb.CreateMailboxRequest, call: Call) -> pb.CreateMailboxResponse:
    mutations.check(request)
    asked = request.mailbox
    validate.mailbox_name(asked.name, "mailbox.name")
    validate.attributes(asked.attributes, "mailbox.attributes")
    action = command_pb2.CreateMailbox(
        account_id=request.account_id,
        parent=validate.mailbox_id(asked.parent_id) if asked.parent_id else 0,
        name=asked.name,
        role=validate.role(asked.role, "mailbox.role") if asked.role else 0,
        subscribed=asked.subscribed,
        sort_order=asked.sort_order,
        attributes=convert.attributes(asked.attributes.items()),
    )
    if asked.HasField("retention"):
        action.retention.CopyFrom(convert.retention(asked.retention))
    _check_inbox(action, call)
    done = await mutations.change(request, call, "create_mailbox", action)
    if done.is_pending:
        return pb.CreateMailboxResponse(served=done.served)
    return pb.CreateMailboxResponse(
        state=done.state,
        served=done.served,
        mailbox=convert.mailbox(done.reply.mailbox, done.reply.state),
    )


async def GetMailbox(request: pb.GetMailboxRequest, call: Call) -> pb.GetMailboxResponse:
    validate.account_id(request.account_id)
    at = await read_levels.read(request.account_id, request.read_options, call)
    record = named(at.view, request)
    state = queries.account_state(at.view, request.account_id)
    words = queries.keywords_in_use(at.view, request.account_id, record.mailbox)
    return pb.GetMailboxResponse(
        state=at.state, served=at.served, mailbox=convert.mailbox(record, state, words)
    )


async def UpdateMailbox(request: pb.UpdateMailboxRequest, call: Call) -> pb.UpdateMailboxResponse:
    mutations.check(request)
    action = _update(request)
    if action.HasField("name") or action.HasField("parent"):
        _check_inbox(action, call)
    done = await mutations.change(
        request, call, "update_mailbox", action, if_object=request.mailbox.etag
    )
    if done.is_pending:
        return pb.UpdateMailboxResponse(served=done.served)
    view = call.node.replica_for_account(request.account_id).view
    words = queries.keywords_in_use(view, request.account_id, action.mailbox)
    return pb.UpdateMailboxResponse(
        state=done.state,
        served=done.served,
        mailbox=convert.mailbox(done.reply.mailbox, done.reply.state, words),
    )


async def DeleteMailbox(request: pb.DeleteMailboxRequest, call: Call) -> pb.DeleteMailboxResponse:
    mutations.check(request)
    action = command_pb2.DeleteMailbox(
        account_id=request.account_id,
        mailbox=validate.mailbox_id(request.mailbox_id),
        force=request.force,
    )
    done = await mutations.change(request, call, "delete_mailbox", action, if_object=request.etag)
    return pb.DeleteMailboxResponse(state=done.state, served=done.served)


async def ListMailboxes(request: pb.ListMailboxesRequest, call: Call) -> pb.ListMailboxesResponse:
    """Return a page of an account's mailboxes in the order of their creation."""
    validate.account_id(request.account_id)
    bound = ("ListMailboxes", request.account_id)
    after = 0
    if request.page_token:
        after = int.from_bytes(tokens.open_page_token(request.page_token, bound))
    at = await read_levels.read(request.account_id, request.read_options, call)
    state = queries.account_state(at.view, request.account_id)
    found, following = queries.mailboxes(
        at.view, request.account_id, after, validate.page_size(request.page_size)
    )
    response = pb.ListMailboxesResponse(state=at.state, served=at.served)
    room = ReplyRoom()
    for record in found:
        words = queries.keywords_in_use(at.view, request.account_id, record.mailbox)
        shown = convert.mailbox(record, state, words)
        if not room.take(shown.ByteSize()):
            following = after
            break
        response.mailboxes.append(shown)
        after = record.mailbox
    if following:
        response.next_page_token = tokens.page_token(bound, following.to_bytes(4))
    return response


def named(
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
            number = validate.mailbox_id(request.mailbox_id)
            record = queries.mailbox(view, request.account_id, number)
        case "mailbox_role":
            role = validate.role(request.mailbox_role, "mailbox_role")
            record = queries.mailbox_by_role(view, request.account_id, role)
        case "mailbox_path" if isinstance(request, pb.GetMailboxRequest):
            names = request.mailbox_path.names
            if not 1 <= len(names) <= limits.MAILBOX_DEPTH_MAX:
                raise validate.bad(
                    "mailbox_path", f"must contain 1 to {limits.MAILBOX_DEPTH_MAX} names"
                )
            record = queries.mailbox_by_path(view, request.account_id, names)
        case _:
            raise validate.bad("mailbox_id", "either mailbox_id or mailbox_role must be set")
    if not isinstance(request, pb.GetMailboxRequest) and request.uid_validity:
        queries.check_uid_validity(record, request.uid_validity)
    return record


def _check_inbox(action: command_pb2.CreateMailbox | command_pb2.UpdateMailbox, call: Call) -> None:
    """Raise MailboxExistsError if the action would create a second top-level INBOX.

    The name INBOX is case-insensitive (RFC 9051 section 5.1). A mailbox that already has such a
    name may keep it.
    """
    replica = call.node.replica_for_account(action.account_id)
    # Other errors, including NOT_LEADER on a follower, are reported when the command is proposed.
    with contextlib.suppress(Refused):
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
        now = queries.mailbox(view, action.account_id, number)
        parent = parent if action.HasField("parent") else now.parent
        name = name if action.HasField("name") else now.name
        if (parent, name) == (now.parent, now.name):
            return False
    if parent or name.upper() != _INBOX:
        return False
    inbox = queries.mailbox_by_role(view, action.account_id, common_pb2.MAILBOX_ROLE_INBOX)
    return inbox.mailbox != number and not inbox.parent and inbox.name.upper() == _INBOX


def _update(request: pb.UpdateMailboxRequest) -> command_pb2.UpdateMailbox:
    paths, asked = set(request.update_mask.paths), request.mailbox
    if not paths or not paths <= set(_MASK):
        raise validate.bad("update_mask", f"must contain one or more of: {', '.join(_MASK)}")
    action = command_pb2.UpdateMailbox(
        account_id=request.account_id, mailbox=validate.mailbox_id(asked.id)
    )
    if "parent_id" in paths:
        action.parent = validate.mailbox_id(asked.parent_id) if asked.parent_id else 0
    if "name" in paths:
        validate.mailbox_name(asked.name, "mailbox.name")
        action.name = asked.name
    if "role" in paths:
        action.role = validate.role(asked.role, "mailbox.role") if asked.role else 0
    if "subscribed" in paths:
        action.subscribed = asked.subscribed
    if "sort_order" in paths:
        action.sort_order = asked.sort_order
    if "retention" in paths:
        action.set_retention = True
        if asked.HasField("retention"):
            action.retention.CopyFrom(convert.retention(asked.retention))
    if "attributes" in paths:
        validate.attributes(asked.attributes, "mailbox.attributes")
        action.set_attributes = True
        action.attributes.extend(convert.attributes(asked.attributes.items()))
    _take_over(action, asked, paths)
    return action


def _take_over(action: command_pb2.UpdateMailbox, asked: pb.Mailbox, paths: set[str]) -> None:
    """Copy the UIDVALIDITY, UIDNEXT and HIGHESTMODSEQ of an imported mailbox into the action."""
    action.uid_validity = asked.uid_validity if "uid_validity" in paths else 0
    action.uid_next = asked.uid_next if "uid_next" in paths else 0
    if "highest_modseq" in paths:
        if not 1 <= asked.highest_modseq <= limits.MODSEQ_FLOOR_MAX:
            raise validate.bad("mailbox.highest_modseq", f"must be 1 to {limits.MODSEQ_FLOOR_MAX}")
        action.modseq_floor = asked.highest_modseq
    if "uid_validity" in paths and not asked.uid_validity:
        raise validate.bad("mailbox.uid_validity", "must not be 0")
