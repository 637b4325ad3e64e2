"""Formats header fields and bodies from untrusted text.

Every field of a composed message passes through `format_field`, which removes line breaks and other
control characters. Text from a script or from a message therefore cannot add a field.
"""

from __future__ import annotations

import binascii
import re
from datetime import UTC, datetime
from email.utils import format_datetime
from typing import Final

from mailraft.gateway.outgoing.mail import IncomingMail
from mailraft.mime.encoded_words import decode_words, encode_words, is_plain_ascii
from mailraft.mime.fields import decode_value
from mailraft.mime.message_ids import parse_ids, parse_in_reply_to

LINE_CHARS: Final = 78  # Fields are folded to this length where possible (RFC 5322 section 2.1.1).
LINE_MAX_BYTES: Final = 998
SUBJECT_MAX_CHARS: Final = 256
DISPLAY_NAME_MAX_CHARS: Final = 128
REFERENCES_MAX: Final = 20
_VALUE_MAX_CHARS: Final = 16 * 1024  # Only this much of an incoming field is decoded.

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]+")
_LINE_END = re.compile(rb"\r\n?|\n")
_MESSAGE_ID = re.compile(r"[!-;=?-~]+")


def remove_controls(text: str) -> str:
    """Replace each run of control characters, including line breaks, by one space."""
    return _CONTROL.sub(" ", text).strip()


def format_field(name: str, value: str) -> bytes:
    """Return exactly one header field, folded at spaces."""
    first, *words = remove_controls(value).split(" ")
    lines = [f"{name}: {first}"]
    for word in words:
        if word and len(lines[-1]) + len(word) >= LINE_CHARS:
            lines.append("")
        lines[-1] += f" {word}"
    return "\r\n".join(lines).encode() + b"\r\n"


def decode_text(value: str) -> str:
    """Return the value of an unstructured field as a single line of decoded text."""
    return remove_controls(decode_words(decode_value(value[:_VALUE_MAX_CHARS])))


def format_subject(subject: str) -> bytes:
    """Return the Subject field for decoded text, which is shortened if it is very long."""
    if len(subject) > SUBJECT_MAX_CHARS:
        subject = subject[: SUBJECT_MAX_CHARS - 1] + "\N{HORIZONTAL ELLIPSIS}"
    return format_field("Subject", encode_words(subject))


def format_mailbox(display_name: str, address: str) -> str:
    """Return a decoded display name and the result of `to_smtp_address` as a field value."""
    name = remove_controls(display_name)[:DISPLAY_NAME_MAX_CHARS]
    if not name:
        return f"<{address}>"
    if is_plain_ascii(name):
        return '"{}" <{}>'.format(re.sub(r'["\\]', r"\\\g<0>", name), address)
    return f"{encode_words(name)} <{address}>"


def find_message_id(incoming: IncomingMail) -> str:
    """Return the Message-ID of a message in angle brackets, or "" if it has no valid one."""
    ids = parse_ids(incoming.get_first_value("message-id")[:_VALUE_MAX_CHARS])
    return f"<{ids[0]}>" if ids and _MESSAGE_ID.fullmatch(ids[0]) else ""


def format_reply_fields(incoming: IncomingMail, message_id: str, action: str) -> bytes:
    """Return the fields that identify an automatic reply and link it to the incoming message."""
    fields = [
        format_field("Message-ID", message_id),
        format_field("Date", format_datetime(datetime.fromtimestamp(incoming.time_s, UTC))),
    ]
    # RFC 5322 section 3.6.4 defines the References of a reply.
    ancestors = parse_ids(incoming.get_first_value("references")[:_VALUE_MAX_CHARS])
    if not ancestors:
        ancestors = parse_in_reply_to(incoming.get_first_value("in-reply-to")[:_VALUE_MAX_CHARS])
    references = [f"<{each}>" for each in ancestors if _MESSAGE_ID.fullmatch(each)]
    if parent := find_message_id(incoming):
        fields.append(format_field("In-Reply-To", parent))
        references.append(parent)
    del references[1 : -(REFERENCES_MAX - 1)]  # The first id identifies the thread.
    if references:
        fields.append(format_field("References", " ".join(references)))
    fields += [
        format_field("Auto-Submitted", f"auto-replied ({action})"),
        # Responders that predate RFC 3834, and Microsoft Exchange, look for these two instead.
        format_field("Precedence", "bulk"),
        format_field("X-Auto-Response-Suppress", "All"),
        format_field("MIME-Version", "1.0"),
    ]
    return b"".join(fields)


def normalize_lines(content: bytes) -> bytes:
    """Return the content without NUL bytes, and with CRLF at the end of every line."""
    content = _LINE_END.sub(b"\r\n", content.replace(b"\0", b""))
    return content if content.endswith(b"\r\n") else content + b"\r\n"


def format_text_part(content_type: str, content: bytes) -> bytes:
    """Return the content fields and the body of a text part that any MTA can transport."""
    body, encoding = normalize_lines(content), "7bit"
    if not body.isascii() or any(len(line) > LINE_MAX_BYTES for line in body.split(b"\r\n")):
        body, encoding = binascii.b2a_qp(body), "quoted-printable"
    fields = format_field("Content-Type", content_type)
    return fields + format_field("Content-Transfer-Encoding", encoding) + b"\r\n" + body
