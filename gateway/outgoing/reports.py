"""Composes the parts that delivery and disposition notifications have in common (RFC 6522)."""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.gateway.outgoing import fields
from mailraft.gateway.outgoing.mail import IncomingMail, OutgoingPolicy, to_smtp_address
from mailraft.mime.compose.body import format_text_part
from mailraft.mime.compose.header import format_field
from mailraft.mime.raw_fields import locate_fields
from mailraft.wire.addresses import MailAddress

RETURNED_HEADER_MAX_BYTES: Final = 32 * 1024
# Delivered-To and X-Original-To would disclose the account behind an alias.
_PRIVATE_FIELDS: Final = (b"return-path", b"delivered-to", b"x-original-to", b"bcc")


def format_author(policy: OutgoingPolicy, user: str) -> bytes:
    """Return the From field of a report about mail for `user`. Raises NotSentError."""
    domain = MailAddress.parse(user).domain or policy.hostname
    postmaster = to_smtp_address(policy.postmaster or f"postmaster@{domain}", "postmaster address")
    return format_field("From", fields.format_mailbox("Postmaster", postmaster))


def format_recipient(name: str, address: str) -> bytes:
    """Return a field such as Final-Recipient, which consists of an address and its type."""
    if address.isascii():
        return format_field(name, f"rfc822; {address}")
    return format_field(name, f"utf-8; {escape_utf8_address(address)}")


def escape_utf8_address(address: str) -> str:
    """Return the 7-bit form of an international address (RFC 6533 section 3)."""
    return "".join(
        each if "!" <= each <= "~" and each not in "\\+=" else f"\\x{{{ord(each):02X}}}"
        for each in address
    )


def format_report(report_type: str, text: str, status: bytes, incoming: IncomingMail) -> bytes:
    """Return the Content-Type field and the body of a report. `status` holds the report's fields.

    Only the header of the message is returned, so that a forged sender cannot use a report to have
    spam delivered.
    """
    returned = b"".join(
        incoming.header[start:end]
        for name, start, end in locate_fields(incoming.header)
        if name not in _PRIVATE_FIELDS and end <= RETURNED_HEADER_MAX_BYTES
    )
    parts = [
        format_text_part("text/plain; charset=utf-8", text.encode(errors="replace")),
        format_field("Content-Type", f"message/{report_type}") + b"\r\n" + status,
        format_text_part("text/rfc822-headers", returned),
    ]
    # No part can contain its own hash, so no text can end a part early.
    boundary = "=_" + hashlib.sha256(b"".join(parts)).hexdigest()[:32]
    content_type = f'multipart/report; report-type={report_type}; boundary="{boundary}"'
    return b"".join(
        [
            format_field("Content-Type", content_type),
            *(b"\r\n--%b\r\n%b" % (boundary.encode(), part) for part in parts),
            b"\r\n--%b--\r\n" % boundary.encode(),
        ]
    )
