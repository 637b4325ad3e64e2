"""Composes the bounces (RFC 3464) and complaints (RFC 5965) that other servers would return."""

from __future__ import annotations

import time
import uuid
from typing import Final

from mailraft.cluster.kit.smtp_sink import SinkMessage
from mailraft.gateway.outgoing import reports
from mailraft.gateway.outgoing.mail import IncomingMail
from mailraft.mime.compose.header import format_date, format_field

REPORTING_HOST: Final = "relay.test"
FEEDBACK_SENDER: Final = f"feedback@{REPORTING_HOST}"


def compose_bounce(message: SinkMessage, recipient: str, status_code: str, detail: str) -> bytes:
    """Return the report that a message could not be delivered to one recipient."""
    fields = [format_field("Reporting-MTA", f"dns; {REPORTING_HOST}")]
    if message.envelope_id:
        fields.append(format_field("Original-Envelope-Id", message.envelope_id))
    # A Sieve script chooses the text of its rejection, but the field allows only one ASCII line.
    diagnostic = " ".join(detail.encode("ascii", "replace").decode().split())
    fields += [
        b"\r\n",
        reports.format_recipient("Final-Recipient", recipient),
        format_field("Action", "failed"),
        format_field("Status", status_code),
        format_field("Diagnostic-Code", f"smtp; 550 {status_code} {diagnostic}"),
    ]
    header = _format_header(f"MAILER-DAEMON@{REPORTING_HOST}", message.sender, "Undelivered mail")
    text = f"Your message could not be delivered to <{recipient}>: {detail}\n"
    returned = _build_returned_mail(message, recipient)
    return header + reports.format_report("delivery-status", text, b"".join(fields), returned)


def compose_complaint(message: SinkMessage, recipient: str) -> bytes:
    """Return the report that a recipient has marked a message as spam."""
    fields = [
        format_field("Feedback-Type", "abuse"),
        format_field("User-Agent", "mailraft-test-kit"),
        format_field("Version", "1"),
        format_field("Original-Mail-From", f"<{message.sender}>"),
        format_field("Original-Rcpt-To", f"<{recipient}>"),
    ]
    header = _format_header(FEEDBACK_SENDER, message.sender, "Abuse report")
    text = f"<{recipient}> has marked your message as spam.\n"
    returned = _build_returned_mail(message, recipient)
    return header + reports.format_report("feedback-report", text, b"".join(fields), returned)


def _format_header(author: str, recipient: str, subject: str) -> bytes:
    fields = [
        format_field("From", author),
        format_field("To", f"<{recipient}>"),
        format_field("Subject", subject),
        format_field("Date", format_date(time.time())),
        format_field("Message-ID", f"<{uuid.uuid4().hex}@{REPORTING_HOST}>"),
        format_field("Auto-Submitted", "auto-replied"),
        format_field("MIME-Version", "1.0"),
    ]
    return b"".join(fields)


def _build_returned_mail(message: SinkMessage, recipient: str) -> IncomingMail:
    header = message.content[: reports.RETURNED_HEADER_MAX_BYTES].partition(b"\r\n\r\n")[0]
    return IncomingMail(message.sender, recipient, header + b"\r\n", b"", time.time())
