"""Composes the delivery status notification for a successful delivery (RFC 3464)."""

from __future__ import annotations

from mailraft.gateway.outgoing import fields, reports
from mailraft.gateway.outgoing.mail import (
    IncomingMail,
    OutgoingMail,
    OutgoingPolicy,
    to_smtp_address,
)
from mailraft.mime.compose.header import format_field


def compose_delivery_status(
    incoming: IncomingMail, policy: OutgoingPolicy, original_recipient: str, envelope_id: str
) -> OutgoingMail:
    """Return the notification that a message was delivered, given its ORCPT and ENVID parameters.

    Raises NotSentError if an address is not valid.
    """
    recipient = incoming.to_reply_address()
    user = to_smtp_address(incoming.recipient, "envelope recipient")
    status = [format_field("Reporting-MTA", f"dns; {policy.hostname}"), b"\r\n"]
    if envelope_id:
        status.insert(0, format_field("Original-Envelope-Id", envelope_id))
    if original_recipient:
        status.append(reports.format_recipient("Original-Recipient", original_recipient))
    status += [
        reports.format_recipient("Final-Recipient", user),
        format_field("Action", "delivered"),
        format_field("Status", "2.0.0"),
    ]
    message_id = incoming.derive_message_id(policy, "dsn")
    text = f"Your message to <{original_recipient or user}> has been delivered.\n"
    subject = fields.decode_text(incoming.get_first_value("subject"))
    content = [
        reports.format_author(policy, user),
        format_field("To", fields.format_mailbox("", recipient)),
        fields.format_subject(f"Delivered: {subject}" if subject else "Delivered message"),
        fields.format_reply_fields(incoming, message_id, "dsn"),
        reports.format_report("delivery-status", text, b"".join(status), incoming),
    ]
    return OutgoingMail("dsn", "", recipient, message_id, b"".join(content))
