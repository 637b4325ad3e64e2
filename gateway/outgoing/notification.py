"""Decides whether a message allows a notification, and composes it (RFC 5436 section 2.7)."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from email.utils import format_datetime
from typing import Final

from mailraft.gateway.outgoing import fields
from mailraft.gateway.outgoing.mail import (
    IncomingMail,
    NotSentError,
    OutgoingMail,
    OutgoingPolicy,
    to_smtp_address,
)
from mailraft.mime.addresses import parse_addresses
from mailraft.mime.compose.body import format_text_part
from mailraft.mime.compose.header import format_field, remove_controls
from mailraft.sieve.actions import Notification, Notify
from mailraft.sieve.field_encoding import encode_field
from mailraft.wire.addresses import MailAddress, fold

DEFAULT_BODY: Final = "A new message has arrived."
# For each importance, these are the values of the fields X-Priority and Importance.
_PRIORITIES: Final = {
    1: ("1 (Highest)", "High"),
    2: ("3 (Normal)", "Normal"),
    3: ("5 (Lowest)", "Low"),
}
_NOT_AUTOMATIC: Final = re.compile(r"(?:\s|\([^()]*\))*+no(?![^\s;(])", re.IGNORECASE)


def compose_notification(
    action: Notify, incoming: IncomingMail, policy: OutgoingPolicy
) -> OutgoingMail:
    """Return the notification for one recipient. Raises NotSentError if none may be sent."""
    # Every notification has this field, so one can never cause another. The unedited header is
    # examined, so that a script cannot disable the check with editheader.
    if not all(map(_NOT_AUTOMATIC.match, incoming.get_values("auto-submitted"))):
        raise NotSentError("the message was submitted automatically")
    notification = action.notification
    recipient = to_smtp_address(action.recipient, "recipient of the notification")
    owner = to_smtp_address(incoming.user_address, "address of the user")
    if notification.legacy_id is None:
        name, author = _choose_author(notification, owner)
        # A script must not be able to direct bounces to someone else.
        own = {fold(each) for each in (incoming.recipient, *incoming.user_addresses)}
        sender = author if fold(author) in own else owner
        quoted_owner = re.sub(r'["\\]', r"\\\g<0>", owner)
        auto_submitted = f'auto-notified; owner-email="{quoted_owner}"'
    else:
        default = f"postmaster@{MailAddress.parse(owner).domain or policy.hostname}"
        sender = author = to_smtp_address(policy.postmaster or default, "postmaster address")
        name, auto_submitted = "Postmaster", "auto-generated (notify)"
    message_id = incoming.derive_message_id(policy, "notify", recipient)
    priority, importance = _PRIORITIES[notification.importance]
    header = {
        "Auto-Submitted": auto_submitted,
        "Message-ID": message_id,
        "Date": format_datetime(datetime.fromtimestamp(incoming.time_s, UTC)),
        "From": fields.format_mailbox(name, author),
        "To": ", ".join(notification.to),
        "Cc": ", ".join(notification.cc),
        "X-Sieve": "mailraft",
        "Precedence": "bulk",
        "X-Priority": priority,
        "Importance": importance,
        "MIME-Version": "1.0",
    }
    body = DEFAULT_BODY if notification.body is None else notification.body
    content = [
        *(format_field(field, value) for field, value in header.items() if value),
        fields.format_subject(_choose_subject(notification, incoming)),
        *(
            line + b"\r\n"
            for field, value in notification.fields
            for line in encode_field(field, remove_controls(value))
        ),
        format_text_part("text/plain; charset=utf-8", body.encode(errors="replace")),
    ]
    # A notification about a bounce has the null sender, so that it cannot bounce in turn.
    sender = sender if incoming.sender else ""
    return OutgoingMail("notify", sender, recipient, message_id, b"".join(content))


def _choose_author(notification: Notification, owner: str) -> tuple[str, str]:
    """Return the display name and the address for the From field."""
    mailboxes, _ = parse_addresses(remove_controls(notification.author or ""))
    for name, local_part, domain in mailboxes:
        if domain:
            return name, to_smtp_address(f"{local_part}@{domain}", ":from address")
    return "", owner


def _choose_subject(notification: Notification, incoming: IncomingMail) -> str:
    if notification.subject is not None:
        return fields.decode_text(notification.subject)
    original = fields.decode_text(incoming.get_first_value("subject"))
    return f"Notification: {original or '(no subject)'}"
