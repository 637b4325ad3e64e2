"""Convert state machine replies and records to the result types of a Driver."""

from __future__ import annotations

from collections.abc import Iterable

import mailbox_driver as d
from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.v1 import error_pb2


def to_outcome(reply: command_pb2.Reply) -> d.Outcome:
    """Convert a state machine reply to the outcome of a Driver call."""
    state = to_state(reply.state)
    match reply.WhichOneof("outcome"):
        case "refusal":
            return to_rejection(reply.refusal)
        case "deliver":
            return d.DeliveryOutcomes(tuple(_recipient(one) for one in reply.deliver.recipients))
        case "append":
            return d.Success(state, stored=tuple(map(_stored, reply.append.messages)))
        case "changed":
            changed = reply.changed
            return d.Success(
                state,
                changed=tuple(map(_changed, changed.changed)),
                modified=tuple(str(each.message) for each in changed.modified),
                missing=_names(changed.not_found),
                resume_uid=changed.resume_uid,
            )
        case "mapped":
            mapped = tuple(map(_mapped, reply.mapped.mapped))
            missing = _names(reply.mapped.not_found)
            return d.Success(
                state, mapped=mapped, missing=missing, resume_uid=reply.mapped.resume_uid
            )
        case "expunged":
            expunged = reply.expunged
            return d.Success(
                state,
                destroyed=_names(expunged.destroyed),
                vanished=tuple(zip(expunged.vanished[::2], expunged.vanished[1::2], strict=True)),
                missing=_names(expunged.not_found),
                resume_uid=expunged.resume_uid,
            )
        case "undeleted":
            undeleted = reply.undeleted
            restored = tuple(str(each.message) for each in undeleted.messages)
            return d.Success(state, restored=restored, missing=_names(undeleted.not_found))
        case _:
            upload, mailbox = reply.upload, str(reply.mailbox.mailbox or "")
            blob = _blob(upload.blob) if upload.HasField("blob") else ""
            return d.Success(state, mailbox=mailbox, offset=upload.offset_bytes, blob=blob)


def to_rejection(refusal: command_pb2.Refusal) -> d.RejectedCall:
    """Convert a stored rejection to a Driver result that holds the name of the reason."""
    # The stubs expose enum values as numbers, so the name is taken from the descriptor.
    value = error_pb2.ErrorReason.DESCRIPTOR.values_by_number[refusal.reason]
    return d.RejectedCall(value.name.removeprefix("ERROR_REASON_"))


def to_state(state: command_pb2.AccountState) -> d.State:
    """Convert an account state to a Driver state, which can be compared and ordered."""
    return d.State((state.restore_epoch, state.creation_index), state.modseq)


def to_mailbox(record: record_pb2.MailboxRecord, keywords: Iterable[str]) -> d.ObservedMailbox:
    """Convert a mailbox record, including its counters, to the Driver's form."""
    return d.ObservedMailbox(
        id=str(record.mailbox),
        parent=str(record.parent or ""),
        name=record.name,
        role=record.role,
        uid_validity=record.uid_validity,
        uid_next=record.uid_next,
        highest_modseq=record.highest_modseq,
        total=record.total_messages,
        unseen=record.unseen_messages,
        size_bytes=record.size_bytes,
        deleted=record.deleted_messages,
        keywords=tuple(keywords),
        object_modseq=record.object_modseq,
    )


def to_message(
    record: record_pb2.MessageRecord, mailbox: int = 0, uid: int = 0
) -> d.ObservedMessage:
    """Convert a message record to the Driver's form, optionally as listed in `mailbox`."""
    return d.ObservedMessage(
        id=str(record.message),
        blob=_blob(record.body),
        thread=str(record.thread),
        uid=uid,
        modseq=record.modseq,
        size_bytes=record.size_bytes,
        keywords=tuple(record.keywords),
        received_ms=record.internal_time_ms,
        deleted=any(each.deleted for each in record.memberships if each.mailbox == mailbox),
        mailboxes=tuple(sorted(str(each.mailbox) for each in record.memberships)),
    )


def to_change(change: record_pb2.ObjectChange) -> tuple[str, str, str]:
    """Convert an object change to a tuple of object kind, change kind and ID."""
    kind = record_pb2.ObjectKind.Name(change.object).removeprefix("OBJECT_KIND_").lower()
    change_kind = record_pb2.ChangeKind.Name(change.change).removeprefix("CHANGE_KIND_").lower()
    return kind, change_kind, str(change.number)


def _recipient(reply: command_pb2.RecipientReply) -> d.Success | d.RejectedCall:
    if reply.HasField("refusal"):
        return to_rejection(reply.refusal)
    return d.Success(to_state(reply.state), stored=(_stored(reply.message),))


def _names(numbers: Iterable[int]) -> tuple[str, ...]:
    return tuple(map(str, numbers))


def _blob(position: record_pb2.BodyPosition) -> str:
    return f"{position.index}-{position.ordinal}"


def _to_membership(
    member: command_pb2.StoredMembership | command_pb2.MappedMessage,
) -> d.MailboxMembership:
    return d.MailboxMembership(str(member.mailbox), member.uid_validity, member.uid)


def _stored(message: command_pb2.StoredMessage) -> d.StoreResult:
    return d.StoreResult(
        str(message.message),
        str(message.thread),
        _blob(message.body),
        message.modseq,
        tuple(map(_to_membership, message.memberships)),
    )


def _changed(changed: command_pb2.ChangedMessage) -> d.ChangeResult:
    return d.ChangeResult(
        str(changed.message),
        changed.modseq,
        tuple(changed.keywords),
        changed.deleted,
        tuple(map(_to_membership, changed.memberships)),
    )


def _mapped(mapped: command_pb2.MappedMessage) -> d.CopyMapping:
    new_message = str(mapped.new_message) if mapped.new_message else ""
    return d.CopyMapping(
        str(mapped.message), mapped.source_uid, _to_membership(mapped), new_message
    )
