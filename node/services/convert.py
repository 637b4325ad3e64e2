"""Converts between stored records or rejections and the protobuf messages of the public API."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.errors import MailstoreError
from mailraft.node.mailstore.queries import queries
from mailraft.v1 import account_pb2, error_pb2, mailbox_pb2, message_pb2
from mailraft.wire import errors, tokens

BASIC = message_pb2.MESSAGE_VIEW_BASIC
ENVELOPE = message_pb2.MESSAGE_VIEW_ENVELOPE
FULL = message_pb2.MESSAGE_VIEW_FULL
HEADER = message_pb2.MESSAGE_VIEW_HEADER

# ---- State tokens and etags ----------------------------------------------------------------------


def to_state(state: command_pb2.AccountState) -> tokens.StateToken:
    return tokens.StateToken(state.restore_epoch, state.creation_index, state.modseq)


def to_state_token(state: command_pb2.AccountState | record_pb2.AccountRecord) -> str:
    return _state_token(state.restore_epoch, state.creation_index, state.modseq)


@functools.lru_cache(maxsize=4096)  # An account is read more often than it changes.
def _state_token(restore_epoch: int, creation_index: int, modseq: int) -> str:
    return tokens.encode_state(tokens.StateToken(restore_epoch, creation_index, modseq))


def to_account_state(state: tokens.StateToken) -> command_pb2.AccountState:
    return command_pb2.AccountState(
        restore_epoch=state.restore_epoch,
        creation_index=state.creation_index,
        modseq=state.modseq,
    )


def make_etag(restore_epoch: int, creation_index: int, object_modseq: int) -> str:
    """Return the etag of an account or a mailbox, which changes whenever the object is updated."""
    return tokens.encode_etag(tokens.StateToken(restore_epoch, creation_index, object_modseq))


def parse_etag(text: str) -> command_pb2.AccountState:
    """Decode an etag. A malformed etag yields an empty state, which never matches an object."""
    try:
        return to_account_state(tokens.decode_etag(text))
    except ValueError:
        return command_pb2.AccountState()


# ---- Accounts, mailboxes and messages ------------------------------------------------------------


def to_account(account_id: str, record: record_pb2.AccountRecord) -> account_pb2.Account:
    """Convert a stored account record to the Account message of the API."""
    account = account_pb2.Account(
        account_id=account_id,
        usage=account_pb2.Usage(bytes=record.used_bytes, messages=record.used_messages),
        attributes=_to_attribute_dict(record.attributes),
        etag=make_etag(record.restore_epoch, record.creation_index, record.object_modseq),
        created_time_ms=record.created_ms,
        highest_modseq=record.modseq,
        mailboxes=record.mailbox_count,
        undelete_window_ms=record.undelete_window_ms,
        incarnation=tokens.encode_incarnation(record.restore_epoch, record.creation_index),
        disabled=record.disabled,
    )
    if record.quota_bytes or record.quota_messages:
        account.quota.max_bytes = record.quota_bytes
        account.quota.max_messages = record.quota_messages
    return account


def to_mailbox(
    record: record_pb2.MailboxRecord,
    state: command_pb2.AccountState,
    keywords_in_use: Sequence[str] = (),
) -> mailbox_pb2.Mailbox:
    """Convert a stored mailbox record to the Mailbox message of the API, without thread counts."""
    mailbox = mailbox_pb2.Mailbox(
        id=tokens.format_mailbox_id(record.mailbox),
        parent_id=tokens.format_mailbox_id(record.parent) if record.parent else "",
        name=record.name,
        role=record.role,  # type: ignore[arg-type]  # stored as the number of the role
        subscribed=record.subscribed,
        sort_order=record.sort_order,
        uid_validity=record.uid_validity,
        uid_next=record.uid_next,
        highest_modseq=record.highest_modseq,
        created_modseq=record.created_modseq,
        total_messages=record.total_messages,
        unseen_messages=record.unseen_messages,
        deleted_messages=record.deleted_messages,
        size_bytes=record.size_bytes,
        attributes=_to_attribute_dict(record.attributes),
        etag=make_etag(state.restore_epoch, state.creation_index, record.object_modseq),
        keywords_in_use=keywords_in_use,
    )
    if record.HasField("retention"):
        rule = record.retention
        mailbox.retention.SetInParent()
        mailbox.retention.expunge_after_ms = rule.expunge_after_ms
        mailbox.retention.max_messages = rule.messages_max
        mailbox.retention.ignore_default = rule.ignore_default
        if rule.HasField("undelete_window_ms"):
            mailbox.retention.undelete_window_ms = rule.undelete_window_ms
    return mailbox


def to_retention_rule(requested: mailbox_pb2.Retention) -> record_pb2.RetentionRule:
    rule = record_pb2.RetentionRule(
        expunge_after_ms=requested.expunge_after_ms,
        messages_max=requested.max_messages,
        ignore_default=requested.ignore_default,
    )
    if requested.HasField("undelete_window_ms"):
        rule.undelete_window_ms = requested.undelete_window_ms
    return rule


class MessageConverter:
    """Converts the stored message records of one account to Message objects of the API.

    Mailbox data is looked up in a single view of the shard and cached.
    """

    def __init__(
        self,
        view: View,
        account_id: str,
        creation_index: int,
        message_view: message_pb2.MessageView.ValueType,
    ) -> None:
        self._view, self._account_id, self.message_view = view, account_id, message_view
        self._creation_index = creation_index
        self._mailboxes: dict[int, tuple[str, int]] = {}
        self._verified_versions: set[tuple[tuple[int, int], ...]] = set()

    def add_mailbox(self, record: record_pb2.MailboxRecord) -> None:
        """Supply a mailbox record from the same view, which saves looking it up."""
        number = record.mailbox
        self._mailboxes[number] = tokens.format_mailbox_id(number), record.uid_validity

    def to_proto(self, record: record_pb2.MessageRecord) -> message_pb2.Message:
        message = message_pb2.Message()
        self.fill(message, record)
        return message

    def fill(self, message: message_pb2.Message, record: record_pb2.MessageRecord) -> None:
        """Convert a record into an empty field of a response, which saves copying the result."""
        body = record.body
        message.id, message.size_bytes = tokens.format_message_id(record.message), record.size_bytes
        message.blob_id = tokens.format_blob_id(body.index, body.ordinal, self._creation_index)
        message.thread_id = tokens.format_thread_id(record.thread)
        if record.original_thread:
            message.original_thread_id = tokens.format_thread_id(record.original_thread)
        if record.original_message:
            message.original_id = tokens.format_message_id(record.original_message)
        message.internal_time_ms = record.internal_time_ms
        message.created_modseq, message.modseq = record.created_modseq, record.modseq
        # Most new messages have no keywords, and extend() is slow even for an empty list.
        if record.keywords:
            message.keywords.extend(record.keywords[:])
        sorted_memberships: Sequence[record_pb2.MembershipRecord] = record.memberships[:]
        if len(sorted_memberships) > 1:
            sorted_memberships = sorted(
                sorted_memberships, key=lambda each: tokens.format_mailbox_id(each.mailbox)
            )
        for each in sorted_memberships:
            mailbox_id, uid_validity = self._look_up_mailbox(each.mailbox)
            if not uid_validity:
                continue
            membership = message.memberships.add()
            membership.mailbox_id, membership.uid_validity, membership.uid = (
                mailbox_id,
                uid_validity,
                each.uid,
            )
            membership.deleted, membership.modseq = each.deleted, each.modseq
            membership.saved_time_ms = each.saved_ms
        if self.message_view in (ENVELOPE, FULL) and (stored := record.derived):
            derived = message.derived
            derived.MergeFromString(stored)
            if self.message_view == ENVELOPE:
                derived.ClearField("preview")
                derived.ClearField("has_attachment")

    def get_mailbox_versions(self, record: record_pb2.MessageRecord) -> tuple[tuple[int, int], ...]:
        """Return the (mailbox number, UIDVALIDITY) pair of each mailbox that a message is in.

        These pairs are the only input of to_proto() that is not in the message record.
        """
        return tuple(
            [
                (each.mailbox, self._look_up_mailbox(each.mailbox)[1])
                for each in record.memberships[:]
            ]
        )

    def are_mailbox_versions_current(self, versions: tuple[tuple[int, int], ...]) -> bool:
        """Return whether each (mailbox number, UIDVALIDITY) pair is still current in this view."""
        if versions not in self._verified_versions:
            if any(
                self._look_up_mailbox(number)[1] != uid_validity
                for number, uid_validity in versions
            ):
                return False
            # Other messages of the same mailbox have the same pairs.
            self._verified_versions.add(versions)
        return True

    def _look_up_mailbox(self, number: int) -> tuple[str, int]:
        """Return the id and the UIDVALIDITY of a mailbox.

        The UIDVALIDITY is 0 if it was deleted.
        """
        cached = self._mailboxes.get(number)
        if cached is None:
            try:
                uid_validity = queries.get_mailbox(
                    self._view, self._account_id, number
                ).uid_validity
            except MailstoreError:
                uid_validity = 0
            cached = self._mailboxes[number] = tokens.format_mailbox_id(number), uid_validity
        return cached


def add_memberships(
    memberships: RepeatedCompositeFieldContainer[message_pb2.Membership],
    stored: Sequence[command_pb2.StoredMembership],
) -> None:
    """Convert the memberships in a state machine reply, and append them to a response field."""
    sorted_memberships = stored[:]
    if len(sorted_memberships) > 1:
        sorted_memberships = sorted(
            sorted_memberships, key=lambda each: tokens.format_mailbox_id(each.mailbox)
        )
    for each in sorted_memberships:
        # Assigning fields is faster than passing them to the constructor.
        membership = memberships.add()
        membership.mailbox_id, membership.uid_validity = (
            tokens.format_mailbox_id(each.mailbox),
            each.uid_validity,
        )
        membership.uid, membership.deleted = each.uid, each.deleted
        membership.saved_time_ms, membership.modseq = each.saved_ms, each.modseq


def to_attribute_records(requested: Iterable[tuple[str, str]]) -> list[record_pb2.Attribute]:
    return [record_pb2.Attribute(key=key, value=value) for key, value in sorted(requested)]


def _to_attribute_dict(stored: Iterable[record_pb2.Attribute]) -> dict[str, str]:
    return {each.key: each.value for each in stored}


# ---- Errors --------------------------------------------------------------------------------------


def to_api_error(rejection: command_pb2.Refusal) -> errors.MailraftError:
    """Convert a rejection by the state machine to the corresponding API error with its details."""
    numbers = {each.key: each.value for each in rejection.metadata}
    match rejection.reason:
        case error_pb2.ERROR_REASON_BAD_FIELD:
            field, colon, description = rejection.message.partition(": ")
            fields = {field: description} if colon else {}
            return errors.BadFieldError(rejection.message, fields=fields)
        case error_pb2.ERROR_REASON_STATE_MISMATCH:
            return errors.StateMismatchError(
                rejection.message,
                detail=error_pb2.StateMismatch(state=tokens.encode_state(_parse_state(numbers))),
            )
        case error_pb2.ERROR_REASON_ETAG_MISMATCH:
            # An absent document has no etag.
            current_etag = tokens.encode_etag(_parse_state(numbers)) if "modseq" in numbers else ""
            return errors.EtagMismatchError(
                rejection.message,
                detail=error_pb2.EtagMismatch(etag=current_etag),
                metadata={"document": numbers["document"]} if "document" in numbers else None,
            )
        case error_pb2.ERROR_REASON_UID_VALIDITY_MISMATCH:
            number = int(numbers.get("mailbox", 0))
            return errors.UidValidityMismatchError(
                rejection.message,
                detail=error_pb2.UidValidityMismatch(
                    mailbox_id=tokens.format_mailbox_id(number),
                    uid_validity=int(numbers.get("uid_validity", 0)),
                ),
            )
        case _:
            return errors.by_reason(rejection.reason, rejection.message, numbers)


def _parse_state(numbers: dict[str, str]) -> tokens.StateToken:
    return tokens.StateToken(
        int(numbers.get("restore_epoch", 0)),
        int(numbers.get("creation_index", 0)),
        int(numbers.get("modseq", 0)),
    )
