"""The argument and result types of the client that are not protobuf messages."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from mailraft.client import content
from mailraft.client.failures import IntegrityError, LevelNotMetError, is_level_met, to_call_error
from mailraft.client.options import MailboxRole
from mailraft.v1 import common_pb2, delivery_pb2, message_pb2, message_service_pb2, search_pb2
from mailraft.wire import errors


@dataclass(frozen=True, slots=True)
class Recipient:
    """A recipient of a delivery that needs more options than a plain account id.

    `mailboxes` lists the target mailboxes as ids, roles or "INBOX"; the default is the INBOX.
    `keywords` are set in addition to those of the delivery. `blob_id` names a blob uploaded to this
    account, which is delivered instead of the delivery's bytes.
    """

    account_id: str
    mailboxes: Sequence[str | MailboxRole] = ()
    keywords: Sequence[str] = ()
    blob_id: str = ""
    # If set, delivery fails with AccountNotFoundError unless the account has this incarnation.
    incarnation: str = ""
    # If set, delivery fails with EtagMismatchError unless it holds. This needs feature level 7.
    precondition: delivery_pb2.RecipientPrecondition | None = None


@dataclass(frozen=True, slots=True)
class NewMessage:
    r"""A message to append to a mailbox, given by exactly one of `raw` and `blob_id`.

    `internal_time` defaults to the leader's current time, and a naive datetime is taken as local
    time. `deleted` sets the \Deleted flag. `uid` preserves the UID from another server and must be
    at least the mailbox's uid_next; 0 assigns the next UID. `mailboxes` stores this message in the
    given mailboxes instead of the mailbox of the call. `thread_reference` is a Message-ID without
    angle brackets, by which the message is threaded in addition to those in its header.
    """

    raw: bytes = b""
    keywords: Sequence[str] = ()
    internal_time: datetime | None = None
    deleted: bool = False
    blob_id: str = ""
    uid: int = 0
    mailboxes: Sequence[str | MailboxRole] = ()
    thread_reference: str = ""


@dataclass(frozen=True, slots=True)
class RecipientReceipt:
    """The result of a delivery for one recipient.

    The message was delivered if `error` is None.

    With Ack.ACCEPTED, the ids, memberships and state are not known yet and are empty.
    """

    account_id: str
    error: errors.MailraftError | None = None
    message_id: str = ""
    memberships: Sequence[message_pb2.Membership] = ()
    state: str = ""
    blob_id: str = ""
    thread_id: str = ""
    served: common_pb2.Served = field(default_factory=common_pb2.Served)
    # For a recipient with a precondition, these are the account's values when it was checked.
    counters_before: delivery_pb2.AccountCounters | None = None

    @property
    def level_met(self) -> bool:
        """False if the delivery has failed, or fewer replicas confirmed it than `ack` requested."""
        return self.error is None and is_level_met(self.served)


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of delivering one message, with one entry per recipient in the order of `to`.

    Repeating the delivery with this `request_id` never creates a duplicate.
    """

    request_id: bytes
    recipients: tuple[RecipientReceipt, ...]

    @property
    def failed(self) -> dict[str, errors.MailraftError]:
        """The error of each recipient that did not receive the message, by account id."""
        return {each.account_id: each.error for each in self.recipients if each.error is not None}

    def raise_for_failures(self) -> None:
        """Raise the first recipient's error, or else LevelNotMetError if a write level was not
        met.
        """
        for each in self.recipients:
            if each.error is not None:
                raise each.error
        for each in self.recipients:
            if not each.level_met:
                raise LevelNotMetError(result=self)


@dataclass(frozen=True, slots=True)
class Page:
    """One page of messages, all read at the same account state.

    Only an empty `next_page_token` marks the end of the results; a short or empty page does not.
    `not_found_ids` is set by get_messages. `mailbox_id`, `uid_validity` and `total_messages` are
    set by list_messages, and the total ignores any filter. `snippets` is set by search_messages on
    request, and its keys are message ids. get_messages sets `bodies` on request, and for a
    selection by UID the `highest_modseq` of the mailbox, which is 0 from a node before 0.6.0.
    """

    messages: Sequence[message_pb2.Message]
    next_page_token: str
    state: str
    served: common_pb2.Served
    not_found_ids: Sequence[str] = ()
    mailbox_id: str = ""
    uid_validity: int = 0
    total_messages: int = 0
    snippets: Mapping[str, search_pb2.SearchSnippet] = field(default_factory=dict)
    bodies: Sequence[message_service_pb2.MessageBody] = ()
    highest_modseq: int = 0

    def has_body(self, index: int) -> bool:
        """Return whether the page contains the body of `messages[index]`."""
        return index < len(self.bodies) and self.bodies[index].HasField("content")

    def decode_body(self, index: int) -> bytes | None:
        """Return the raw bytes of `messages[index]`, verified against their SHA-256 digest.

        Returns None if the page has no intact body for the message. Use fetch_body in that case.
        """
        if not self.has_body(index):
            return None
        body = self.bodies[index]
        try:
            raw = content.decode(body.content)
        except IntegrityError:
            return None
        return raw if hashlib.sha256(raw).digest() == body.sha256 else None


def build_receipt(delivery: delivery_pb2.Delivery, result: delivery_pb2.DeliveryResult) -> Receipt:
    """Return the Receipt for a delivery and the server's result of that delivery."""
    request_id, recipients = delivery.request_id, []
    for recipient, outcome in zip(delivery.recipients[:], result.recipients[:], strict=True):
        recipients.append(_build_recipient_receipt(recipient.account_id, outcome, request_id))
    return Receipt(request_id, tuple(recipients))


def merge_rejections(
    request_id: bytes,
    to: Sequence[Recipient],
    receipt: Receipt | None,
    rejected: Mapping[str, errors.MailraftError],
) -> Receipt:
    """Return a receipt for all recipients in order, including those whose upload was rejected."""
    rest = iter(() if receipt is None else receipt.recipients)
    recipients = tuple(
        RecipientReceipt(each.account_id, to_call_error(rejected[each.account_id], request_id))
        if each.account_id in rejected
        else next(rest)
        for each in to
    )
    return Receipt(request_id, recipients)


def _build_recipient_receipt(
    account_id: str, outcome: delivery_pb2.RecipientResult, request_id: bytes
) -> RecipientReceipt:
    if outcome.code:
        error = errors.by_reason(
            outcome.reason,
            outcome.message,
            code=outcome.code,
            retry_after_ms=outcome.retry_after_ms or None,
        )
        return RecipientReceipt(account_id, to_call_error(error, request_id), served=outcome.served)
    return RecipientReceipt(
        account_id,
        None,
        outcome.message_id,
        outcome.memberships,
        outcome.state,
        outcome.blob_id,
        outcome.thread_id,
        outcome.served,
        outcome.counters_before if outcome.HasField("counters_before") else None,
    )
