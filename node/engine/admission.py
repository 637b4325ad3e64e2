"""Decides which log commands a full disk rejects.

Whatever an operator or a user needs in order to free space must be accepted. That includes the
small records that a login or a deletion writes on the way.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from mailraft.internal.v1 import command_pb2
from mailraft.internal.v1.command_policy_pb2 import CommandPolicy
from mailraft.node.common.command_policies import get_policy
from mailraft.wire import documents
from mailraft.wire.data_kinds import FullDiskPut
from mailraft.wire.name_search import WEB_ACCOUNT

# A gateway claims a queue entry by replacing it on the condition of its etag. A full disk accepts
# such a replacement up to this size, so that queued mail can still be sent and removed.
REPLACEMENT_MAX_BYTES = 16 * 1024


def adds_data(command: command_pb2.Command) -> bool:
    """Return whether a command is one of those that a full disk rejects."""
    full_disk = get_policy(command).full_disk
    if full_disk == CommandPolicy.FULL_DISK_INSPECT:
        return CONTENT_RULES[command.WhichOneof("action") or ""](command)
    return full_disk == CommandPolicy.FULL_DISK_REJECT


def _adds_documents(command: command_pb2.Command) -> bool:
    write = command.write_documents
    return any(_adds_document(each, write.account_id) for each in write.document_changes)


def _adds_document(change: command_pb2.DocumentChange, account_id: str) -> bool:
    if change.operation != command_pb2.DOCUMENT_OPERATION_PUT:
        return False
    accepted = documents.get_kind(change.name, account_id).full_disk
    is_replacement = change.HasField("if_object")
    if is_replacement and accepted is FullDiskPut.REPLACEMENT:
        return False
    if len(change.content) > REPLACEMENT_MAX_BYTES:
        return True
    return not (is_replacement or accepted is FullDiskPut.SMALL)


def _adds_account(command: command_pb2.Command) -> bool:
    # The web process creates the account for its own records when it first needs it.
    return command.create_account.account_id != WEB_ACCOUNT


def _adds_mailbox(command: command_pb2.Command) -> bool:
    # A first login or deletion creates the Trash and the like, of which an account has one each.
    return not command.create_mailbox.role


def _adds_copies(command: command_pb2.Command) -> bool:
    # A client without MOVE copies to the Trash, which may exceed the quota for the same reason.
    return command.copy_messages.duplicate and not command.copy_messages.exceed_quota


# Each action with FULL_DISK_INSPECT has a rule, which returns whether the command adds data.
CONTENT_RULES: Mapping[str, Callable[[command_pb2.Command], bool]] = {
    "write_documents": _adds_documents,
    "create_account": _adds_account,
    "create_mailbox": _adds_mailbox,
    "copy_messages": _adds_copies,
}
