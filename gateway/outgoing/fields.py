"""Formats the header fields of automatic replies and reports."""

from __future__ import annotations

from typing import Final

from mailraft.gateway.outgoing.mail import IncomingMail
from mailraft.mime.compose.header import (
    MESSAGE_ID,
    NamedAddress,
    format_address,
    format_date,
    format_field,
    format_references,
    format_text_field,
    remove_controls,
)
from mailraft.mime.encoded_words import decode_words
from mailraft.mime.fields import decode_value
from mailraft.mime.message_ids import parse_ids, parse_in_reply_to

SUBJECT_MAX_CHARS: Final = 256
DISPLAY_NAME_MAX_CHARS: Final = 128
_VALUE_MAX_CHARS: Final = 16 * 1024  # Only this much of an incoming field is decoded.


def decode_text(value: str) -> str:
    """Return the value of an unstructured field as a single line of decoded text."""
    return remove_controls(decode_words(decode_value(value[:_VALUE_MAX_CHARS])))


def format_subject(subject: str) -> bytes:
    """Return the Subject field for decoded text, which is shortened if it is very long."""
    if len(subject) > SUBJECT_MAX_CHARS:
        subject = subject[: SUBJECT_MAX_CHARS - 1] + "\N{HORIZONTAL ELLIPSIS}"
    return format_text_field("Subject", subject)


def format_mailbox(display_name: str, address: str) -> str:
    """Return a decoded display name and the result of `to_smtp_address` as a field value."""
    name = remove_controls(display_name)[:DISPLAY_NAME_MAX_CHARS]
    return format_address(NamedAddress(name, address))


def find_message_id(incoming: IncomingMail) -> str:
    """Return the Message-ID of a message in angle brackets, or "" if it has no valid one."""
    ids = parse_ids(incoming.get_first_value("message-id")[:_VALUE_MAX_CHARS])
    return f"<{ids[0]}>" if ids and MESSAGE_ID.fullmatch(ids[0]) else ""


def format_reply_fields(incoming: IncomingMail, message_id: str, action: str) -> bytes:
    """Return the fields that identify an automatic reply and link it to the incoming message."""
    fields = [
        format_field("Message-ID", message_id),
        format_field("Date", format_date(incoming.time_s)),
    ]
    # RFC 5322 section 3.6.4 defines the References of a reply.
    ancestors = parse_ids(incoming.get_first_value("references")[:_VALUE_MAX_CHARS])
    if not ancestors:
        ancestors = parse_in_reply_to(incoming.get_first_value("in-reply-to")[:_VALUE_MAX_CHARS])
    if parent := find_message_id(incoming):
        fields.append(format_field("In-Reply-To", parent))
        ancestors.append(parent.strip("<>"))
    fields.append(format_references(ancestors))
    fields += [
        format_field("Auto-Submitted", f"auto-replied ({action})"),
        # Responders that predate RFC 3834, and Microsoft Exchange, look for these two instead.
        format_field("Precedence", "bulk"),
        format_field("X-Auto-Response-Suppress", "All"),
        format_field("MIME-Version", "1.0"),
    ]
    return b"".join(fields)
