"""Composes the message disposition notification for `reject` (RFC 5429 section 2.2.1)."""

from __future__ import annotations

import hashlib
from typing import Final

from mailraft.accounts.addresses.syntax import MailAddress
from mailraft.gateway.outgoing import fields
from mailraft.gateway.outgoing.mail import (
    IncomingMail,
    NotSentError,
    OutgoingMail,
    OutgoingPolicy,
    to_smtp_address,
)
from mailraft.mime.raw_fields import locate_fields
from mailraft.sieve.actions import Reject

RETURNED_HEADER_MAX_BYTES: Final = 32 * 1024
# Delivered-To would disclose the account behind an alias.
_PRIVATE_FIELDS: Final = (b"return-path", b"delivered-to", b"bcc")


def compose_rejection(
    action: Reject, incoming: IncomingMail, policy: OutgoingPolicy
) -> OutgoingMail:
    """Return the notification that a message was refused, in the format of RFC 8098.

    Only the header of the message is returned, so that a forged sender cannot use a rejection to
    have spam delivered. Raises NotSentError if the sender must not be notified.
    """
    if not incoming.sender:
        raise NotSentError("the envelope sender is null")
    recipient = to_smtp_address(incoming.sender, "envelope sender")
    user = to_smtp_address(incoming.recipient, "envelope recipient")
    domain = MailAddress.parse(user).domain or policy.hostname
    postmaster = to_smtp_address(policy.postmaster or f"postmaster@{domain}", "postmaster address")
    message_id = incoming.derive_message_id(policy, "reject")
    text = f"Your message to <{user}> was refused by the recipient's mail filter:\n\n"
    parts = [
        fields.format_text_part(
            "text/plain; charset=utf-8", (text + action.reason).encode(errors="replace")
        ),
        _format_disposition(incoming, policy, user),
        fields.format_text_part("text/rfc822-headers", _select_returned_fields(incoming.header)),
    ]
    # No part can contain its own hash, so no text can end a part early.
    boundary = "=_" + hashlib.sha256(b"".join(parts)).hexdigest()[:32]
    subject = fields.decode_text(incoming.get_first_value("subject"))
    content = [
        fields.format_field("From", fields.format_mailbox("Postmaster", postmaster)),
        fields.format_field("To", fields.format_mailbox("", recipient)),
        fields.format_subject(f"Rejected: {subject}" if subject else "Rejected message"),
        fields.format_reply_fields(incoming, message_id, "rejected"),
        fields.format_field(
            "Content-Type",
            f'multipart/report; report-type=disposition-notification; boundary="{boundary}"',
        ),
        *(b"\r\n--%b\r\n%b" % (boundary.encode(), part) for part in parts),
        b"\r\n--%b--\r\n" % boundary.encode(),
    ]
    return OutgoingMail("reject", "", recipient, message_id, b"".join(content))


def _format_disposition(incoming: IncomingMail, policy: OutgoingPolicy, user: str) -> bytes:
    address_type = "rfc822"
    if not user.isascii():  # RFC 6533 section 3 defines this 7-bit form.
        address_type = "utf-8"
        user = "".join(
            each if "!" <= each <= "~" and each not in "\\+=" else f"\\x{{{ord(each):02X}}}"
            for each in user
        )
    report = [
        fields.format_field("Content-Type", "message/disposition-notification") + b"\r\n",
        fields.format_field("Reporting-UA", f"{policy.hostname}; mailraft"),
        fields.format_field("Final-Recipient", f"{address_type}; {user}"),
    ]
    if message_id := fields.find_message_id(incoming):
        report.append(fields.format_field("Original-Message-ID", message_id))
    disposition = "automatic-action/MDN-sent-automatically; deleted"
    return b"".join([*report, fields.format_field("Disposition", disposition)])


def _select_returned_fields(header: bytes) -> bytes:
    return b"".join(
        header[start:end]
        for name, start, end in locate_fields(header)
        if name not in _PRIVATE_FIELDS and end <= RETURNED_HEADER_MAX_BYTES
    )
