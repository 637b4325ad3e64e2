"""Describes a captured message in JSON, so that a test in any language needs no MIME parser."""

from __future__ import annotations

import base64
import email
import email.policy
from email.message import EmailMessage

from mailraft.cluster.kit.smtp_sink import SinkMessage


def describe_message(message: SinkMessage) -> dict[str, object]:
    """Return the envelope, the decoded subject and bodies, and the whole message in Base64."""
    parsed = email.message_from_bytes(message.content, policy=email.policy.default)
    return {
        "sender": message.sender,
        "recipients": message.recipients,
        "subject": str(parsed.get("Subject", "")),
        "text": _decode_body(parsed, "plain"),
        "html": _decode_body(parsed, "html"),
        "raw": base64.b64encode(message.content).decode(),
    }


def _decode_body(message: EmailMessage, subtype: str) -> str:
    part = message.get_body((subtype,))
    if part is None:
        return ""
    content = part.get_payload(decode=True)
    assert isinstance(content, bytes)
    try:
        text = content.decode(part.get_content_charset("utf-8"), "replace")
    except LookupError, ValueError:  # A service can send a raw message with any charset.
        text = content.decode(errors="replace")
    return text.replace("\r\n", "\n")
