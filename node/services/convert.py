"""Converts between stored records or rejections and the protobuf messages of the public API."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Sequence

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from mailraft.internal.v1 import command_pb2, record_pb2
from mailraft.node.common.interfaces import View
from mailraft.node.mailstore.errors import Refused
from mailraft.node.mailstore.queries import queries
from mailraft.v1 import account_pb2, error_pb2, mailbox_pb2, message_pb2
from mailraft.wire import errors, tokens

BASIC = message_pb2.MESSAGE_VIEW_BASIC
ENVELOPE = message_pb2.MESSAGE_VIEW_ENVELOPE
FULL = message_pb2.MESSAGE_VIEW_FULL
HEADER = message_pb2.MESSAGE_VIEW_HEADER

# ---- State tokens and etags ----------------------------------------------------------------------


def state_of(state: command_pb2.AccountState) -> tokens.State:
    return tokens.State(state.restore_epoch, state.creation_index, state.modseq)


def state_token(state: command_pb2.AccountState | record_pb2.AccountRecord) -> str:
    return _state_token(state.restore_epoch, state.creation_index, state.modseq)


@functools.lru_cache(maxsize=4096)  # An account is read more often than it changes.
def _state_token(restore_epoch: int, creation_index: int, modseq: int) -> str:
    return tokens.encode_state(tokens.State(restore_epoch, creation_index, modseq))


def account_state(state: tokens.State) -> command_pb2.AccountState:
    return command_pb2.AccountState(
        restore_epoch=state.restore_epoch,
        creation_index=state.creation_index,
        modseq=state.modseq,
    )


def etag(restore_epoch: int, creation_index: int, object_modseq: int) -> str:
    """Return the etag of an account or a mailbox, which changes whenever the object is updated."""
    return tokens.etag(tokens.State(restore_epoch, creation_index, object_modseq))


def parse_etag(text: str) -> command_pb2.AccountState:
    """Decode an etag. A malformed etag yields an empty state, which never matches an object."""
    try:
        return account_state(tokens.decode_etag(text))
    except ValueError:
        return command_pb2.AccountState()


# ---- Accounts, mailboxes and messages ------------------------------------------------------------


def account(account_id: str, record: record_pb2.AccountRecord) -> account_pb2.Account:
    """Convert a stored account record to the Account message of the API."""
    shown = account_pb2.Account(
        account_id=account_id,
        usage=account_pb2.Usage(bytes=record.used_bytes, messages=record.used_messages),
        attributes=_attributes(record.attributes),
        etag=etag(record.restore_epoch, record.creation_index, record.object_modseq),
        created_time_ms=record.created_ms,
        highest_modseq=record.modseq,
        mailboxes=record.mailbox_count,
        undelete_window_ms=record.undelete_window_ms,
        incarnation=tokens.encode_incarnation(record.restore_epoch, record.creation_index),
    )
    if record.quota_bytes or record.quota_messages:
        shown.quota.max_bytes = record.quota_bytes
        shown.quota.max_messages = record.quota_messages
    return shown


def mailbox(
    record: record_pb2.MailboxRecord,
    state: command_pb2.AccountState,
    keywords_in_use: Sequence[str] = (),
) -> mailbox_pb2.Mailbox:
    """Convert a stored mailbox record to the Mailbox message of the API, without thread counts."""
    shown = mailbox_pb2.Mailbox(
        id=tokens.mailbox_id(record.mailbox),
        parent_id=tokens.mailbox_id(record.parent) if record.parent else "",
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
        attributes=_attributes(record.attributes),
        etag=etag(state.restore_epoch, state.creation_index, record.object_modseq),
        keywords_in_use=keywords_in_use,
    )
    if record.HasField("retention"):
        rule = record.retention
        shown.retention.SetInParent()
        shown.retention.expunge_after_ms = rule.expunge_after_ms
        shown.retention.max_messages = rule.messages_max
        if rule.HasField("undelete_window_ms"):
            shown.retention.undelete_window_ms = rule.undelete_window_ms
    return shown


def retention(asked: mailbox_pb2.Retention) -> record_pb2.RetentionRule:
    rule = record_pb2.RetentionRule(
        expunge_after_ms=asked.expunge_after_ms, messages_max=asked.max_messages
    )
    if asked.HasField("undelete_window_ms"):
        rule.undelete_window_ms = asked.undelete_window_ms
    return rule


class Messages:
    """Converts the stored message records of one account to Message objects of the API.

    Mailbox data is looked up in a single view of the shard and cached.
    """

    def __init__(
        self, view: View, account_id: str, shown: message_pb2.MessageView.ValueType
    ) -> None:
        self._view, self._account_id, self.shown = view, account_id, shown
        self._mailboxes: dict[int, tuple[str, int]] = {}
        self._agreed: set[tuple[tuple[int, int], ...]] = set()

    def show(self, record: record_pb2.MessageRecord) -> message_pb2.Message:
        message, body = message_pb2.Message(), record.body
        message.id, message.size_bytes = tokens.message_id(record.message), record.size_bytes
        message.blob_id = tokens.blob_id(body.index, body.ordinal)
        message.thread_id = tokens.thread_id(record.thread)
        if record.original_message:
            message.original_id = tokens.message_id(record.original_message)
        message.internal_time_ms = record.internal_time_ms
        message.created_modseq, message.modseq = record.created_modseq, record.modseq
        # Most new messages have no keywords, and extend() is slow even for an empty list.
        if record.keywords:
            message.keywords.extend(record.keywords[:])
        places: Sequence[record_pb2.MembershipRecord] = record.memberships[:]
        if len(places) > 1:
            places = sorted(places, key=lambda each: tokens.mailbox_id(each.mailbox))
        for each in places:
            mailbox_id, uid_validity = self._mailbox(each.mailbox)
            if not uid_validity:
                continue
            place = message.memberships.add()
            place.mailbox_id, place.uid_validity, place.uid = mailbox_id, uid_validity, each.uid
            place.deleted, place.modseq = each.deleted, each.modseq
            place.saved_time_ms = each.saved_ms
        if self.shown in (ENVELOPE, FULL) and (stored := record.derived):
            derived = message.derived
            derived.MergeFromString(stored)
            if self.shown == ENVELOPE:
                derived.ClearField("preview")
                derived.ClearField("has_attachment")
        return message

    def places_of(self, record: record_pb2.MessageRecord) -> tuple[tuple[int, int], ...]:
        """Return the (mailbox number, UIDVALIDITY) pair of each mailbox that a message is in.

        These pairs are the only input of to_proto() that is not in the message record.
        """
        return tuple(
            [(each.mailbox, self._mailbox(each.mailbox)[1]) for each in record.memberships[:]]
        )

    def agrees(self, places: tuple[tuple[int, int], ...]) -> bool:
        """Return whether each (mailbox number, UIDVALIDITY) pair is still current in this view."""
        if places not in self._agreed:
            if any(self._mailbox(number)[1] != known for number, known in places):
                return False
            self._agreed.add(places)  # Other messages of the same mailbox have the same pairs.
        return True

    def _mailbox(self, number: int) -> tuple[str, int]:
        """Return the id and the UIDVALIDITY of a mailbox.

        The UIDVALIDITY is 0 if it was deleted.
        """
        known = self._mailboxes.get(number)
        if known is None:
            try:
                uid_validity = queries.mailbox(self._view, self._account_id, number).uid_validity
            except Refused:
                uid_validity = 0
            known = self._mailboxes[number] = tokens.mailbox_id(number), uid_validity
        return known


def add_memberships(
    shown: RepeatedCompositeFieldContainer[message_pb2.Membership],
    stored: Sequence[command_pb2.StoredMembership],
) -> None:
    """Convert the memberships in a state machine reply, and append them to a response field."""
    places = stored[:]
    if len(places) > 1:
        places = sorted(places, key=lambda each: tokens.mailbox_id(each.mailbox))
    for each in places:
        place = shown.add()  # Assigning fields is faster than passing them to the constructor.
        place.mailbox_id, place.uid_validity = tokens.mailbox_id(each.mailbox), each.uid_validity
        place.uid, place.deleted = each.uid, each.deleted
        place.saved_time_ms, place.modseq = each.saved_ms, each.modseq


def attributes(asked: Iterable[tuple[str, str]]) -> list[record_pb2.Attribute]:
    return [record_pb2.Attribute(key=key, value=value) for key, value in sorted(asked)]


def _attributes(stored: Iterable[record_pb2.Attribute]) -> dict[str, str]:
    return {each.key: each.value for each in stored}


# ---- Errors --------------------------------------------------------------------------------------


def refusal(said: command_pb2.Refusal) -> errors.MailraftError:
    """Convert a rejection by the state machine to the corresponding API error with its details."""
    numbers = {each.key: each.value for each in said.metadata}
    match said.reason:
        case error_pb2.ERROR_REASON_BAD_FIELD:
            field, colon, what = said.message.partition(": ")
            fields = {field: what} if colon else {}
            return errors.BadFieldError(said.message, fields=fields)
        case error_pb2.ERROR_REASON_STATE_MISMATCH:
            return errors.StateMismatchError(
                said.message,
                detail=error_pb2.StateMismatch(state=tokens.encode_state(_state(numbers))),
            )
        case error_pb2.ERROR_REASON_ETAG_MISMATCH:
            now = tokens.etag(_state(numbers))
            return errors.EtagMismatchError(said.message, detail=error_pb2.EtagMismatch(etag=now))
        case error_pb2.ERROR_REASON_UID_VALIDITY_MISMATCH:
            number = int(numbers.get("mailbox", 0))
            return errors.UidValidityMismatchError(
                said.message,
                detail=error_pb2.UidValidityMismatch(
                    mailbox_id=tokens.mailbox_id(number),
                    uid_validity=int(numbers.get("uid_validity", 0)),
                ),
            )
        case _:
            return errors.by_reason(said.reason, said.message, numbers)


def _state(numbers: dict[str, str]) -> tokens.State:
    return tokens.State(
        int(numbers.get("restore_epoch", 0)),
        int(numbers.get("creation_index", 0)),
        int(numbers.get("modseq", 0)),
    )
