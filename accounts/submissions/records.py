"""The stored record of a submission, which has the status of each recipient.

The ID of a record depends only on the request ID. A retry therefore finds the record at any
gateway, and also in a renamed or restored account, whose shard does not know the request ID.
"""

from __future__ import annotations

import enum
import hashlib
import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, Final

from mailraft.accounts.queue.entries import now_ms
from mailraft.client import AsyncClient, Consistency, PutDocument, UpdateDocument, errors
from mailraft.mime.status_codes import is_permanent
from mailraft.v1 import change_pb2, document_pb2
from mailraft.wire.submissions import PREFIX

COLLECTION: Final = PREFIX.removesuffix("/")
RECORDS_PREFIX: Final = f"{PREFIX}records/"
INDEX_PREFIX: Final = f"{PREFIX}message-ids/"
# This exceeds both the window of request IDs and the time within which bounces return.
LIFETIME_MS: Final = 30 * 86_400_000
_DETAIL_MAX_BYTES: Final = 400  # The record of 1,000 recipients must fit into one document.
_STATUS_CODE_MAX_CHARS: Final = 9
_TIME_MAX_MS: Final = 2**48 - 1
# A record omits these members unless they are set.
_RARE_MEMBERS: Final = ("complaint_ms", "expire_at_ms", "is_suppressed", "labels", "skips_copy")
_SUBMISSION_ID: Final = re.compile(r"[0-9a-f]{36}")


class RecipientState(enum.StrEnum):
    """How far the mail for one recipient has come. submission.proto describes the values."""

    QUEUED = enum.auto()
    DEFERRED = enum.auto()
    RELAYED = enum.auto()
    DELIVERED = enum.auto()
    FAILED = enum.auto()
    CANCELLED = enum.auto()
    UNKNOWN = enum.auto()
    EXPIRED = enum.auto()

    @property
    def is_pending(self) -> bool:
        """Whether the queue still has to send the mail."""
        return self in (RecipientState.QUEUED, RecipientState.DEFERRED)

    @property
    def is_failure(self) -> bool:
        """Whether the mail has been given up without the sender's doing."""
        return self in (RecipientState.FAILED, RecipientState.EXPIRED)


@dataclass(frozen=True, slots=True)
class RecipientRecord:
    """The status of one envelope recipient. `status_code` is that of RFC 3463, or empty."""

    address: str
    state: RecipientState = RecipientState.QUEUED
    status_code: str = ""
    detail: str = ""
    time_ms: int = 0
    # A delivery report can overtake the relay's reply. Its state then takes the place of RELAYED.
    reported_state: str = ""
    complaint_ms: int = 0  # This is the time of the first complaint by this recipient, or 0.
    is_suppressed: bool = False  # The mail has failed because of the suppression list.

    @property
    def has_failed_permanently(self) -> bool:
        """Whether the mail has failed for a reason that a later attempt would meet again."""
        return self.state is RecipientState.FAILED and is_permanent(self.status_code, self.detail)


@dataclass(frozen=True, slots=True, kw_only=True)
class SubmissionRecord:
    """An accepted submission. `etag` is empty until the record has been stored."""

    submission_id: str
    sender: str
    recipients: tuple[RecipientRecord, ...]
    authors: tuple[str, ...] = ()  # These are the addresses in the originator fields.
    fingerprint: str = ""  # This hash of the request tells a retry from a reuse of its ID.
    # These two values identify the Sent copy, whose ID changes in a rename or a restore.
    message_id: str = ""  # This is the Message-ID field, with its angle brackets.
    created_ms: int = 0
    send_at_ms: int = 0  # This is 0 unless the mail was scheduled.
    expire_at_ms: int = 0  # Unless this is 0, the mail is not transmitted from then on.
    skips_copy: bool = False  # Neither the mail nor its reports are stored in a mailbox.
    # These values are set if a principal other than the owner has submitted the mail.
    delegate_id: str = ""
    delegate_incarnation: str = ""
    # These values are set if a JMAP client has submitted a stored message, which has no Sent copy.
    identity_id: str = ""
    email_id: str = ""
    email_incarnation: str = ""  # In any other incarnation, email_id names another message.
    complaint_ms: int = 0  # This is the time of the first complaint by anybody, or 0.
    labels: Mapping[str, str] = field(default_factory=dict)
    etag: str = ""

    @property
    def is_pending(self) -> bool:
        """Whether the queue still has to send the mail to any recipient."""
        return any(each.state.is_pending for each in self.recipients)

    @property
    def release_ms(self) -> int:
        """The time from which the mail may be transmitted."""
        return max(self.send_at_ms, self.created_ms)

    def has_state(self, state: RecipientState) -> bool:
        """Return whether any recipient is in a state."""
        return any(each.state is state for each in self.recipients)

    def list_pending(self) -> list[str]:
        """Return the addresses to which the queue still has to send the mail."""
        return [each.address for each in self.recipients if each.state.is_pending]

    def with_status(
        self,
        addresses: Collection[str],
        state: RecipientState,
        status_code: str = "",
        detail: str = "",
    ) -> SubmissionRecord:
        """Return a record in which some recipients have a new status."""
        changed = frozenset(addresses)
        status = build_status("", state, status_code, detail)
        recipients = tuple(
            _replace_status(each, status) if each.address in changed else each
            for each in self.recipients
        )
        return replace(self, recipients=recipients)

    def finish(self, state: RecipientState, detail: str = "") -> SubmissionRecord:
        """Return a record in which all pending recipients have a final status."""
        return self.with_status(self.list_pending(), state, detail=detail)


def build_status(
    address: str, state: RecipientState, status_code: str, detail: str
) -> RecipientRecord:
    """Return the status that a recipient has from now on, with texts of bounded length."""
    status_code = status_code[:_STATUS_CODE_MAX_CHARS]
    return RecipientRecord(address, state, status_code, shorten_detail(detail), now_ms())


def derive_submission_id(request_id: bytes) -> str:
    """Return the ID of a request's submission. The IDs of later requests sort first."""
    inverted_ms = _TIME_MAX_MS - int.from_bytes(request_id[:6])
    digest = hashlib.sha256(b"submission " + request_id).hexdigest()
    return f"{inverted_ms:012x}{digest[:24]}"


def get_request_time_ms(submission_id: str) -> int:
    """Return the time in the request ID from which the ID of a submission was derived."""
    return _TIME_MAX_MS - int(submission_id[:12], 16)


def is_submission_id(text: str) -> bool:
    """Return whether a text has the form of a submission ID."""
    return _SUBMISSION_ID.fullmatch(text) is not None


def format_index_name(message_id: str) -> str:
    """Return the name of the document that leads from a Message-ID to its latest submission."""
    return INDEX_PREFIX + hash_message_id(message_id)


def hash_message_id(message_id: str) -> str:
    """Return a key of fixed length for a Message-ID, whose angle brackets are optional."""
    bare = message_id.strip().strip("<>").encode(errors="replace")
    return hashlib.sha256(bare).hexdigest()[:32]


def build_put(record: SubmissionRecord) -> PutDocument:
    """Return the change that stores a record, unless another writer has stored it meanwhile.

    The feed does not report it. For a new status, use `events.build_status_put`.
    """
    members = _list_members(record)
    members["recipients"] = [_list_members(each) for each in record.recipients]
    del members["etag"]
    for each in (members, *members["recipients"]):
        for name in _RARE_MEMBERS:
            if not each.get(name):
                each.pop(name, None)
    return PutDocument(
        RECORDS_PREFIX + record.submission_id,
        _encode_json(members),
        # Neither a long outage nor a jump of the clock may take the record from its queue entry.
        expire_time_ms=0 if record.is_pending else _compute_expiry_ms(record, now_ms()),
        if_etag=record.etag or None,
        if_absent=not record.etag,
    )


def build_deletion_mark(submission_id: str) -> UpdateDocument:
    """Return the change that cancels the pending recipients when their queue entry is deleted.

    The web process may neither read nor replace a record. The mark is therefore an expiry time,
    which a pending record has in no other case, and its event names no recipient.
    """
    events = document_pb2.SubmissionChanges(submission_id=submission_id)
    events.changes.add(cause=change_pb2.CHANGE_CAUSE_SUBMISSION_CANCELLED)
    return UpdateDocument(
        RECORDS_PREFIX + submission_id,
        expire_time_ms=now_ms() + LIFETIME_MS,
        submission_changes=events,
    )


def build_index_put(record: SubmissionRecord) -> PutDocument:
    """Return the change that lets `find_by_message_id` find a new record."""
    return PutDocument(
        format_index_name(record.message_id),
        record.submission_id.encode(),
        expire_time_ms=compute_index_expiry_ms(record),
    )


def compute_index_expiry_ms(record: SubmissionRecord) -> int:
    """Return the expiry time of a document that leads to a record."""
    return _compute_expiry_ms(record, record.release_ms)


def decode_record(document: document_pb2.Document) -> SubmissionRecord:
    """Return the record in a document, without the members that a later release has added."""
    try:
        members = _select_known(SubmissionRecord, json.loads(document.content))
        members["recipients"] = tuple(map(_decode_recipient, members["recipients"]))
        members["authors"] = tuple(members["authors"])
        record = SubmissionRecord(**members, etag=document.etag)
    except (KeyError, TypeError, ValueError) as error:
        raise errors.InternalError(f"the document {document.name} is damaged: {error}") from None
    if record.is_pending and document.expire_time_ms:
        return _apply_deletion_mark(record, document.expire_time_ms - LIFETIME_MS)
    return record


async def read_record(
    client: AsyncClient, account_id: str, submission_id: str
) -> SubmissionRecord | None:
    """Return the current record of a submission, or None if there is none."""
    if not is_submission_id(submission_id):
        return None
    name = RECORDS_PREFIX + submission_id
    found = await client.get_documents(account_id, [name], consistency=Consistency.LEASE)
    return decode_record(found[name]) if name in found else None


async def find_by_message_id(
    client: AsyncClient, account_id: str, message_id: str
) -> SubmissionRecord | None:
    """Return the latest submission with a Message-ID, whose angle brackets are optional."""
    name = format_index_name(message_id)
    found = await client.get_documents(account_id, [name], consistency=Consistency.LEASE)
    if name not in found:
        return None
    return await read_record(client, account_id, found[name].content.decode(errors="replace"))


def _apply_deletion_mark(record: SubmissionRecord, time_ms: int) -> SubmissionRecord:
    detail = "an operator has deleted the mail from the queue"
    status = RecipientRecord("", RecipientState.CANCELLED, "", detail, time_ms)
    recipients = tuple(
        _replace_status(each, status) if each.state.is_pending else each
        for each in record.recipients
    )
    return replace(record, recipients=recipients)


def _replace_status(recipient: RecipientRecord, status: RecipientRecord) -> RecipientRecord:
    return replace(status, address=recipient.address, complaint_ms=recipient.complaint_ms)


def _compute_expiry_ms(record: SubmissionRecord, time_ms: int) -> int:
    # The record must outlast the window of its request ID even if this process's clock is behind.
    return max(time_ms, get_request_time_ms(record.submission_id)) + LIFETIME_MS


def _decode_recipient(stored: Mapping[str, Any]) -> RecipientRecord:
    members = _select_known(RecipientRecord, stored)
    members["state"] = RecipientState(members["state"])
    return RecipientRecord(**members)


def _list_members(value: SubmissionRecord | RecipientRecord) -> dict[str, Any]:
    # dataclasses.asdict would copy every value.
    return {each.name: getattr(value, each.name) for each in fields(value)}


def _select_known(
    kind: type[SubmissionRecord | RecipientRecord], stored: Mapping[str, Any]
) -> dict[str, Any]:
    return {each.name: stored[each.name] for each in fields(kind) if each.name in stored}


def _encode_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")


def shorten_detail(detail: str) -> str:
    """Return a text as one line of bounded length."""
    line = "".join(each if each.isprintable() else " " for each in detail[:_DETAIL_MAX_BYTES])
    while len(_encode_json(line)) > _DETAIL_MAX_BYTES:
        line = line[:-10]
    return line
