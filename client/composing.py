"""The keywords with which send and save_draft describe a message, and its states."""

from __future__ import annotations

import enum
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from mailraft.client.options import WriteArgs
from mailraft.v1 import submission_pb2
from mailraft.v1.compose_pb2 import Attachment, EmailAddress, Forward, MessageFields, Reply
from mailraft.v1.submission_pb2 import SaveDraftRequest, SendMessageRequest
from mailraft.wire.submissions import may_be_large

type _Addresses = str | EmailAddress | Sequence[str | EmailAddress]
_LARGE_DEADLINE_S: Final = 60.0


class SendingState(enum.IntEnum):
    """How far the mail for a recipient has come. The API reference describes each state."""

    QUEUED = submission_pb2.RECIPIENT_STATE_QUEUED
    DEFERRED = submission_pb2.RECIPIENT_STATE_DEFERRED
    RELAYED = submission_pb2.RECIPIENT_STATE_RELAYED
    DELIVERED = submission_pb2.RECIPIENT_STATE_DELIVERED
    FAILED = submission_pb2.RECIPIENT_STATE_FAILED
    CANCELLED = submission_pb2.RECIPIENT_STATE_CANCELLED
    UNKNOWN = submission_pb2.RECIPIENT_STATE_UNKNOWN
    EXPIRED = submission_pb2.RECIPIENT_STATE_EXPIRED


class ComposeArgs(WriteArgs, total=False):
    """The keyword options of send and save_draft. See MessageFields in compose.proto."""

    from_address: str | EmailAddress
    """The author, such as "Anna <anna@example.org>". The default is the account's address."""
    to: _Addresses
    """One recipient or a list of them. For a reply, the default is the author of the original."""
    cc: _Addresses
    """The recipients of copies."""
    bcc: _Addresses
    """The recipients that the transmitted message does not name."""
    reply_to: _Addresses
    """The addresses to which replies should go."""
    subject: str
    """The subject. For a reply or a forward, the default is derived from the original."""
    text: str
    """The body as plain text."""
    html: str
    """The body as HTML."""
    attachments: Sequence[Attachment | os.PathLike[str]]
    """The files and inline images, each as an Attachment or as the Path of a local file."""
    headers: Mapping[str, str]
    """Further header fields by name."""
    reply: str | Reply
    """The id of the stored message that this one answers, or a Reply with options."""
    forward: str | Forward
    """The id of the stored message that this one forwards, or a Forward with options."""
    replace_draft_id: str
    """The id of an earlier draft, which is expunged in the same step."""


def build_fields(args: ComposeArgs) -> MessageFields | None:
    """Return the fields that the keywords of a call describe, or None if it has no such keyword."""
    if args.keys().isdisjoint(MessageFields.DESCRIPTOR.fields_by_name):
        return None
    reply = args.get("reply") or None
    forward = args.get("forward") or None
    if reply and forward:
        raise ValueError("a message cannot be both a reply and a forward")
    fields = MessageFields(
        from_address=_to_address(args.get("from_address", "")),
        to=_to_addresses(args.get("to", ())),
        cc=_to_addresses(args.get("cc", ())),
        bcc=_to_addresses(args.get("bcc", ())),
        reply_to=_to_addresses(args.get("reply_to", ())),
        subject=args.get("subject", ""),
        text=args.get("text", ""),
        html=args.get("html", ""),
        attachments=[_to_attachment(each) for each in args.get("attachments", ())],
        reply=Reply(message_id=reply) if isinstance(reply, str) else reply,
        forward=Forward(message_id=forward) if isinstance(forward, str) else forward,
    )
    for name, value in args.get("headers", {}).items():
        fields.headers.add(name=name, value=value)
    return fields


def choose_deadline_s(request: SendMessageRequest | SaveDraftRequest, default_s: float) -> float:
    """Return the default deadline of a call, which is longer if its message may be large."""
    return max(default_s, _LARGE_DEADLINE_S) if may_be_large(request) else default_s


def _to_address(given: str | EmailAddress) -> EmailAddress:
    return EmailAddress(email=given) if isinstance(given, str) else given


def _to_addresses(given: _Addresses) -> list[EmailAddress]:
    if isinstance(given, str | EmailAddress):
        return [_to_address(given)] if given else []
    return [_to_address(each) for each in given]


def _to_attachment(given: object) -> Attachment:
    if isinstance(given, Attachment):
        return given
    # A string from a user must not be able to name a local file.
    if not isinstance(given, os.PathLike):
        raise TypeError(
            f"an attachment must be an Attachment or a Path, not {type(given).__name__}"
        )
    path = Path(given)
    return Attachment(name=path.name, data=path.read_bytes())
