"""The handlers of MailboxService that create, update and delete mailboxes."""

from __future__ import annotations

import contextlib

from mailraft.internal.v1 import command_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.accounts.account_change import account_key_prefix
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.mailstore.rights.delegate import Delegate
from mailraft.node.services import convert, stale_routes, validate
from mailraft.node.services.accounts.updates import commit_update
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.rights import grantees
from mailraft.node.services.writing import mutations
from mailraft.v1 import common_pb2
from mailraft.v1 import mailbox_pb2 as pb
from mailraft.wire import errors, feature_levels, limits
from mailraft.wire.reserved_attributes import MAILBOX_KINDS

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
    validate.check_attributes(requested.attributes, "mailbox.attributes", MAILBOX_KINDS)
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
    _check_inbox(action, request.write_options, call)
    result = await mutations.commit_action(request, call, "create_mailbox", action)
    if result.is_pending:
        return pb.CreateMailboxResponse(served=result.served)
    return pb.CreateMailboxResponse(
        state=result.state,
        served=result.served,
        mailbox=convert.to_mailbox(result.reply.mailbox, result.reply.state),
    )


async def UpdateMailbox(
    request: pb.UpdateMailboxRequest, call: HandlerCall
) -> pb.UpdateMailboxResponse:
    mutations.validate_request(request)
    action = _build_update_action(request)
    if action.HasField("name") or action.HasField("parent"):
        _check_inbox(action, request.write_options, call)
    result = await commit_update(request, call, "update_mailbox", action, request.mailbox.etag)
    if result.is_pending:
        return pb.UpdateMailboxResponse(served=result.served)
    with stale_routes.after_commit():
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
        ignore_deleted=request.ignore_deleted,
    )
    action = command_pb2.DeleteMailbox()
    action.CopyFrom(requested)
    action.keep_tombstone = call.node.cluster.feature_level >= feature_levels.MAILBOX_TOMBSTONES
    result = await mutations.commit_action(
        request, call, "delete_mailbox", action, requested_action=requested, if_object=request.etag
    )
    return pb.DeleteMailboxResponse(state=result.state, served=result.served)


def _check_inbox(
    action: command_pb2.CreateMailbox | command_pb2.UpdateMailbox,
    options: common_pb2.WriteOptions,
    call: HandlerCall,
) -> None:
    """Raise MailboxExistsError if the action would create a second top-level INBOX.

    The name INBOX is case-insensitive (RFC 9051 section 5.1). A mailbox that already has such a
    name may keep it.
    """
    replica = call.node.replica_for_account(action.account_id)
    # Other errors, including NOT_LEADER on a follower, are reported when the command is proposed.
    with contextlib.suppress(MailstoreError):
        if replica.leadership.leading and _is_second_inbox(action, replica.view):
            # The error must not tell a delegate that a hidden mailbox exists.
            if grantee_ids := grantees.list_writer_ids(options, action.account_id):
                prefix = account_key_prefix(action.account_id)
                delegate = Delegate.load(replica.view, prefix, grantee_ids)
                delegate.require(getattr(action, "mailbox", action.parent))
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
        validate.check_attributes(requested.attributes, "mailbox.attributes", MAILBOX_KINDS)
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
