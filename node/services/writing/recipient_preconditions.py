"""Checks the preconditions with which a gateway delivers to recipients that it has cached.

The check takes the place of the gateway's lookup, and reads the same rows at the same consistency
level. Like that lookup, it precedes the proposal, so a change that is concurrent with the call may
be applied in between. A check in the state machine was rejected: it would add work on every
replica, and only the cluster map tells whether the name pointers are complete.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence

from mailraft.internal.v1 import record_pb2
from mailraft.node.mailstore.accounts.name_pointers import list_spellings
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.node.replica.shard import Replica
from mailraft.node.services import convert, validate
from mailraft.node.services.base import HandlerCall
from mailraft.node.services.names.pointers import find_pointers
from mailraft.node.services.names.service import FOLDED_NAME_MAX_BYTES
from mailraft.node.services.reading import documents
from mailraft.node.services.writing.results import set_error
from mailraft.node.services.writing.shard_commands import DeliveryCommand
from mailraft.v1 import common_pb2
from mailraft.v1 import delivery_pb2 as pb
from mailraft.wire import errors
from mailraft.wire.addresses import fold, get_base_name

# This is the result of a recipient whose precondition holds, and its account at the check.
VerifiedRecipient = tuple[pb.RecipientResult, record_pb2.AccountRecord]


def copy_without(request: pb.DeliverMessagesRequest) -> pb.DeliverMessagesRequest:
    """Return a copy of a request whose recipients have no preconditions."""
    stripped = copy.copy(request)
    for delivery in stripped.deliveries[:]:
        for recipient in delivery.recipients[:]:
            recipient.ClearField("precondition")
    return stripped


async def enforce(parts: Sequence[DeliveryCommand], call: HandlerCall) -> list[VerifiedRecipient]:
    """Remove from the commands of one shard each recipient whose precondition does not hold.

    Such a recipient gets an error in its result. A command that is left without results must not
    be proposed. Raises the errors of a LEASE read.
    """
    replica = parts[0].replica
    await replica.read(common_pb2.CONSISTENCY_LEASE, deadline_s=call.deadline_s)
    verified: list[VerifiedRecipient] = []
    for part in parts:
        await call.step.checkpoint()
        requested = {each.account_id: each for each in part.delivery.recipients[:]}
        # The reverse order keeps the remaining indexes valid.
        for index, account_id in reversed([*enumerate(_list_account_ids(part))]):
            recipient = requested[account_id]
            if not recipient.HasField("precondition"):
                continue
            try:
                account = _check(replica, account_id, recipient.precondition, call)
            except errors.MailraftError as error:
                _remove_recipient(part, index, error)
            else:
                verified.append((part.results[index], account))
    return verified


def report_counters(result: pb.RecipientResult, account: record_pb2.AccountRecord) -> None:
    """Add to a successful result the values that a lookup of the account would have returned."""
    if result.code:
        return
    counters = result.counters_before
    counters.highest_modseq = account.modseq
    counters.usage.bytes = account.used_bytes
    counters.usage.messages = account.used_messages


def _list_account_ids(part: DeliveryCommand) -> list[str]:
    if part.blob_id:
        return [part.command.append.account_id]
    return [each.account_id for each in part.command.deliver.recipients[:]]


def _remove_recipient(part: DeliveryCommand, index: int, error: errors.MailraftError) -> None:
    set_error([part.results.pop(index)], error)
    if not part.blob_id:
        del part.command.deliver.recipients[index]


def _check(
    replica: Replica, account_id: str, expected: pb.RecipientPrecondition, call: HandlerCall
) -> record_pb2.AccountRecord:
    """Return the record of an account if the precondition holds, or raise MailraftError."""
    view = replica.view
    try:
        account = queries.get_account(view, account_id)
    except MailstoreError:
        # This is no proof that the account is deleted, because a split may just have moved it.
        raise errors.EtagMismatchError("the shard does not have the account") from None
    etag = convert.make_etag(account.restore_epoch, account.creation_index, account.object_modseq)
    if etag != expected.etag:
        raise errors.EtagMismatchError("the account has changed")
    if documents.read_summary_etag(view, account_id, account) != expected.documents_etag:
        raise errors.EtagMismatchError("the documents of the account have changed")
    if account.doomed_mailboxes:  # The stored usage still includes their messages.
        raise errors.EtagMismatchError("the messages of a deleted mailbox are being removed")
    if expected.unused_address:
        _check_unused(replica, account_id, expected.unused_address, call)
    return account


def _check_unused(replica: Replica, account_id: str, address: str, call: HandlerCall) -> None:
    """Raise MailraftError unless the account's shard proves that no name has the address.

    A pointer is stored before its name is created, and is never deleted.
    """
    field = "precondition.unused_address"
    validate.check_size(address, field, FOLDED_NAME_MAX_BYTES)
    if address == account_id or fold(address) != address or get_base_name(address) != account_id:
        raise validate.bad_field_error(field, "must be a folded address of the account ID")
    pointers = find_pointers(call.node)
    if pointers is None or not pointers.is_complete(replica):
        raise errors.EtagMismatchError("the name pointers are being rebuilt")
    if list_spellings(replica.view, account_id, address, 1):
        raise errors.EtagMismatchError("an account or an alias may have the address as its name")
