"""Composes the message disposition notification for `reject` (RFC 5429 section 2.2.1)."""

from __future__ import annotations

from mailraft.gateway.outgoing import fields, reports
from mailraft.gateway.outgoing.mail import (
    IncomingMail,
    NotSentError,
    OutgoingMail,
    OutgoingPolicy,
    to_smtp_address,
)
from mailraft.mime.compose.header import format_field
from mailraft.sieve.actions import Reject


def compose_rejection(
    action: Reject, incoming: IncomingMail, policy: OutgoingPolicy
) -> OutgoingMail:
    """Return the notification that a message was refused, in the format of RFC 8098.

    Raises NotSentError if the sender must not be notified.
    """
    if not incoming.sender:
        raise NotSentError("the envelope sender is null")
    recipient = incoming.to_reply_address()
    user = to_smtp_address(incoming.recipient, "envelope recipient")
    message_id = incoming.derive_message_id(policy, "reject")
    text = f"Your message to <{user}> was refused by the recipient's mail filter:\n\n"
    disposition = _format_disposition(incoming, policy, user)
    subject = fields.decode_text(incoming.get_first_value("subject"))
    content = [
        reports.format_author(policy, user),
        format_field("To", fields.format_mailbox("", recipient)),
        fields.format_subject(f"Rejected: {subject}" if subject else "Rejected message"),
        fields.format_reply_fields(incoming, message_id, "rejected"),
        reports.format_report(
            "disposition-notification", text + action.reason, disposition, incoming
        ),
    ]
    return OutgoingMail("reject", "", recipient, message_id, b"".join(content))


def _format_disposition(incoming: IncomingMail, policy: OutgoingPolicy, user: str) -> bytes:
    report = [
        format_field("Reporting-UA", f"{policy.hostname}; mailraft"),
        reports.format_recipient("Final-Recipient", user),
    ]
    if message_id := fields.find_message_id(incoming):
        report.append(format_field("Original-Message-ID", message_id))
    disposition = "automatic-action/MDN-sent-automatically; deleted"
    return b"".join([*report, format_field("Disposition", disposition)])
