"""Composes the report that tells a sender which recipients of a submission have failed."""

from __future__ import annotations

from collections.abc import Sequence

from mailraft.accounts.submissions.records import RecipientRecord
from mailraft.gateway.common.trace_fields import format_trace_fields
from mailraft.gateway.outgoing import fields, reports
from mailraft.gateway.outgoing.mail import IncomingMail, OutgoingPolicy
from mailraft.mime.compose.header import format_field


def compose_failure_report(
    original: IncomingMail,
    policy: OutgoingPolicy,
    submission_id: str,
    failures: Sequence[RecipientRecord],
) -> bytes:
    """Return a delivery status notification (RFC 3464) in the thread of the original message."""
    text = ["Your message could not be delivered to these recipients, and will not be retried.\n"]
    status = [
        format_field("Original-Envelope-Id", submission_id),
        format_field("Reporting-MTA", f"dns; {policy.hostname}"),
    ]
    for each in failures:
        text.append(f"<{each.address}>: {each.detail}\n")
        diagnostic_type = "smtp" if each.detail[:3].isdecimal() else "x-mailraft"
        diagnostic = each.detail.encode("ascii", "replace").decode()
        status += [
            b"\r\n",
            reports.format_recipient("Final-Recipient", each.address),
            format_field("Action", "failed"),
            format_field("Status", each.status_code),
            format_field("Diagnostic-Code", f"{diagnostic_type}; {diagnostic}"),
        ]
    message_id = original.derive_message_id(policy, "failure", failures[0].address)
    subject = fields.decode_text(original.get_first_value("subject"))
    content = [
        format_trace_fields("", ()),
        reports.format_author(policy, original.sender),
        format_field("To", fields.format_mailbox("", original.sender)),
        fields.format_subject(f"Undelivered: {subject}" if subject else "Undelivered message"),
        fields.format_reply_fields(original, message_id, "dsn"),
        reports.format_report("delivery-status", "\n".join(text), b"".join(status), original),
    ]
    return b"".join(content)
