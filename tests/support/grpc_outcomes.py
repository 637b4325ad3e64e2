"""Convert responses of the public API to the result types of a Driver."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import mailbox_driver as d
from mailraft.client.results import RecipientReceipt
from mailraft.v1 import (
    account_pb2,
    change_pb2,
    common_pb2,
    delivery_pb2,
    mailbox_pb2,
    message_pb2,
    message_service_pb2,
)
from mailraft.wire import errors, tokens

_CHANGED = message_service_pb2.ModifyKeywordsResponse
_MEMBERSHIPS_RESPONSE = message_service_pb2.UpdateMembershipsResponse
_KINDS = {
    common_pb2.OBJECT_TYPE_ACCOUNT: "account",
    common_pb2.OBJECT_TYPE_MAILBOX: "mailbox",
    common_pb2.OBJECT_TYPE_MESSAGE: "message",
    common_pb2.OBJECT_TYPE_THREAD: "thread",
}


def to_outcome(reply: Any) -> d.Success:
    """Convert the response to a single-account call to a Driver result."""
    state = to_state(reply.state)
    match reply:
        case delivery_pb2.AppendMessagesResponse():
            return d.Success(state, stored=tuple(map(_appended, reply.messages)))
        case _CHANGED() | _MEMBERSHIPS_RESPONSE():
            each = _keywords if isinstance(reply, _CHANGED) else _memberships
            return d.Success(
                state,
                changed=tuple(map(each, reply.changed)),  # type: ignore[arg-type]  # as above
                modified=_messages(reply.modified_ids),
                missing=_messages(reply.not_found_ids),
                resume_uid=_get_resume_uid(reply),
            )
        case message_service_pb2.MoveMessagesResponse():
            mapped, missing = reply.moved, _messages(reply.not_found_ids)
            return d.Success(
                state, mapped=_mapped(mapped), missing=missing, resume_uid=_get_resume_uid(reply)
            )
        case message_service_pb2.CopyMessagesResponse():
            mapped, missing = reply.copied, _messages(reply.not_found_ids)
            return d.Success(
                state, mapped=_mapped(mapped), missing=missing, resume_uid=_get_resume_uid(reply)
            )
        case message_service_pb2.ExpungeMessagesResponse():
            pairs = zip(reply.vanished_ranges[::2], reply.vanished_ranges[1::2], strict=True)
            return d.Success(
                state,
                destroyed=_messages(reply.destroyed_ids),
                vanished=tuple(pairs),
                missing=_messages(reply.not_found_ids),
                resume_uid=_get_resume_uid(reply),
            )
        case message_service_pb2.UndeleteMessagesResponse():
            restored = _messages(each.id for each in reply.messages)
            return d.Success(state, restored=restored, missing=_messages(reply.not_found_ids))
        case mailbox_pb2.CreateMailboxResponse() | mailbox_pb2.UpdateMailboxResponse():
            return d.Success(state, mailbox=mailbox_number(reply.mailbox.id))
        case _:
            return d.Success(state)


def to_delivery_outcome(receipts: Iterable[RecipientReceipt]) -> d.Outcome:
    """Convert per-recipient receipts to a Driver outcome.

    If the request ID is too old for every recipient, return that single rejection.
    """
    each = tuple(map(_recipient, receipts))
    too_old = d.RejectedCall("REQUEST_ID_TOO_OLD")
    return too_old if set(each) == {too_old} else d.DeliveryOutcomes(each)


def to_rejection(error: errors.MailraftError) -> d.RejectedCall:
    """Convert an error to a rejected call; re-raise it unless the store rejected the call."""
    if not error.reason or isinstance(error, errors.CommitUnknownError):
        raise error
    return d.RejectedCall(error.name)


def to_state(token: str) -> d.State:
    """Decode a state token to a Driver state, which can be compared and ordered."""
    state = tokens.decode_state(token)
    return d.State(state.incarnation, state.modseq)


def to_account(account: account_pb2.Account) -> d.ObservedAccount:
    """Convert an account to the Driver's form, taking the incarnation from its etag."""
    incarnation = tokens.decode_state(account.etag.removeprefix("E")).incarnation
    state = d.State(incarnation, account.highest_modseq)
    return d.ObservedAccount(state, account.usage.bytes, account.usage.messages)


def to_mailbox(mailbox: mailbox_pb2.Mailbox) -> d.ObservedMailbox:
    """Convert a mailbox, including its counters, to the Driver's form."""
    return d.ObservedMailbox(
        id=mailbox_number(mailbox.id),
        parent=mailbox_number(mailbox.parent_id),
        name=mailbox.name,
        role=mailbox.role,
        uid_validity=mailbox.uid_validity,
        uid_next=mailbox.uid_next,
        highest_modseq=mailbox.highest_modseq,
        total=mailbox.total_messages,
        unseen=mailbox.unseen_messages,
        size_bytes=mailbox.size_bytes,
        deleted=mailbox.deleted_messages,
        keywords=tuple(mailbox.keywords_in_use),
        object_modseq=tokens.decode_state(mailbox.etag.removeprefix("E")).modseq,
    )


def to_message(message: message_pb2.Message, mailbox: str = "") -> d.ObservedMessage:
    """Convert a message to the Driver's form, optionally as listed in `mailbox`."""
    memberships = [_to_membership(each) for each in message.memberships]
    in_mailbox = [
        each for each in message.memberships if mailbox_number(each.mailbox_id) == mailbox
    ]
    return d.ObservedMessage(
        id=message_number(message.id),
        blob=to_body_position(message.blob_id),
        thread=str(tokens.parse_thread_id(message.thread_id)),
        uid=in_mailbox[0].uid if in_mailbox else 0,
        modseq=message.modseq,
        size_bytes=message.size_bytes,
        keywords=tuple(message.keywords),
        received_ms=message.internal_time_ms,
        deleted=any(each.deleted for each in in_mailbox),
        mailboxes=tuple(sorted(membership.mailbox for membership in memberships)),
    )


def to_change(page: change_pb2.ListChangesResponse) -> d.Change:
    """Convert a change feed page, which lists each object once with its net change."""
    changes = []
    for each in page.changes:
        kind = _KINDS[each.type]
        for change_kind, ids in (
            ("created", each.created),
            ("updated", each.updated),
            ("destroyed", each.destroyed),
        ):
            changes += [(kind, change_kind, _number(kind, one)) for one in ids]
    return d.Change(to_state(page.new_state).modseq, tuple(changes))


def mailbox_number(object_id: str) -> str:
    """Return the number in a mailbox ID, or an empty string for an empty ID."""
    return str(tokens.parse_mailbox_id(object_id)) if object_id else ""


def message_number(object_id: str) -> str:
    """Return the number in a message ID."""
    return str(tokens.parse_message_id(object_id))


def to_body_position(object_id: str) -> str:
    """Return the body position in a blob ID, as "index-ordinal"."""
    index, ordinal = tokens.parse_blob_id(object_id)
    return f"{index}-{ordinal}"


def _number(kind: str, object_id: str) -> str:
    match kind:
        case "mailbox":
            return mailbox_number(object_id)
        case "message":
            return message_number(object_id)
        case "thread":
            return str(tokens.parse_thread_id(object_id))
        case _:
            return "0"


def _messages(message_ids: Iterable[str]) -> tuple[str, ...]:
    return tuple(map(message_number, message_ids))


def _get_resume_uid(reply: Any) -> int:
    return reply.remaining.ranges[0] if reply.HasField("remaining") else 0


def _to_membership(
    member: message_pb2.Membership | message_pb2.MessageMapping,
) -> d.MailboxMembership:
    return d.MailboxMembership(mailbox_number(member.mailbox_id), member.uid_validity, member.uid)


def _appended(message: delivery_pb2.AppendedMessage) -> d.StoreResult:
    modseq = max(each.modseq for each in message.memberships)
    return _stored(message, modseq)


def _recipient(receipt: RecipientReceipt) -> d.Success | d.RejectedCall:
    if receipt.error is not None:
        return to_rejection(receipt.error)
    modseq = max(each.modseq for each in receipt.memberships)
    return d.Success(to_state(receipt.state), stored=(_stored(receipt, modseq),))


def _stored(message: delivery_pb2.AppendedMessage | RecipientReceipt, modseq: int) -> d.StoreResult:
    return d.StoreResult(
        message_number(message.message_id),
        str(tokens.parse_thread_id(message.thread_id)),
        to_body_position(message.blob_id),
        modseq,
        tuple(map(_to_membership, message.memberships)),
    )


def _keywords(changed: message_service_pb2.KeywordChange) -> d.ChangeResult:
    number = message_number(changed.message_id)
    return d.ChangeResult(number, changed.modseq, tuple(changed.keywords), changed.deleted)


def _memberships(changed: message_service_pb2.MembershipChange) -> d.ChangeResult:
    memberships = tuple(map(_to_membership, changed.memberships))
    return d.ChangeResult(
        message_number(changed.message_id), changed.modseq, memberships=memberships
    )


def _mapped(mappings: Iterable[message_pb2.MessageMapping]) -> tuple[d.CopyMapping, ...]:
    return tuple(
        d.CopyMapping(
            message_number(each.message_id),
            each.source_uid,
            _to_membership(each),
            message_number(each.new_message_id) if each.new_message_id else "",
        )
        for each in mappings
    )
