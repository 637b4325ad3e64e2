"""Builds the reports that return for sent mail."""

from __future__ import annotations

from released_mail import CAROL

STATUS_CODES = {"failed": "5.1.1", "delayed": "4.4.1", "delivered": "2.0.0", "relayed": "2.0.0"}


def build_report(
    envelope_id: str,
    recipient: str = CAROL,
    action: str = "failed",
    message_id: str = "other@x",
    *,
    final: str = "",
) -> bytes:
    """Return the report of a server. `final` is an address to which the mail was forwarded."""
    return f"""Content-Type: Multipart/Report; report-type=delivery-status;
 boundary="b/1"

--b/1

This is the explanation.
--b/1
Content-Type: message/delivery-status

Reporting-MTA: dns; mx.example.com
Original-Envelope-Id: {envelope_id}

Original-Recipient: rfc822;{recipient.upper()}
Final-Recipient: rfc822; {final or recipient}
Action: {action}
Status: {STATUS_CODES[action]} (a comment)

--b/1
Content-Type: text/rfc822-headers

Message-ID: <{message_id.strip("<>")}>
--b/1--
""".replace("\n", "\r\n").encode()


def build_complaint(message_id: str, recipient: str = "redacted@example.com") -> bytes:
    """Return an abuse report (RFC 5965)."""
    return (
        "Content-Type: multipart/report; report-type=feedback-report; boundary=b\r\n\r\n"
        "--b\r\nContent-Type: message/feedback-report\r\n\r\n"
        f"Feedback-Type: abuse\r\nOriginal-Rcpt-To: <{recipient}>\r\n"
        f"--b\r\nContent-Type: message/rfc822\r\n\r\nMessage-ID: <{message_id}>\r\n--b--\r\n"
    ).encode()
