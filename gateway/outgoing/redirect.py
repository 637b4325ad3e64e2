"""Composes a redirect (RFC 5228 section 4.2), unless the message is in a forwarding loop."""

from __future__ import annotations

from typing import Final

from mailraft.gateway.outgoing.fields import find_message_id
from mailraft.gateway.outgoing.identity import DIGEST_FIELD, needs_digest_field
from mailraft.gateway.outgoing.mail import (
    IncomingMail,
    NotSentError,
    OutgoingMail,
    OutgoingPolicy,
    to_smtp_address,
)
from mailraft.mime.compose.header import format_field
from mailraft.mime.raw_fields import locate_fields
from mailraft.sieve.actions import Redirect
from mailraft.wire.addresses import fold

# Pigeonhole writes the same field, so loops through a Dovecot server are detected on both sides.
LOOP_FIELD: Final = "X-Sieve-Redirected-From"
# This limit ends loops through hosts that remove the loop field. It is below Postfix's
# hopcount_limit of 50, so that the message is kept instead of being bounced.
HOPS_MAX: Final = 45
# A script that redirects to several users who do the same multiplies the message in every round.
REDIRECTS_MAX: Final = 10


def compose_redirect(
    action: Redirect, incoming: IncomingMail, policy: OutgoingPolicy
) -> OutgoingMail:
    """Return the envelope and the header of a redirect. The original body follows the header.

    Raises NotSentError for a loop or an invalid address. The caller must then keep the message.
    """
    user_address = to_smtp_address(incoming.user_address, "address of the user")
    _check_loop(incoming, user_address)
    recipient = to_smtp_address(action.address, "redirect address")
    header = incoming.header if action.header is None else action.header
    # New fields are only prepended, so that DKIM signatures remain valid.
    added = format_field(LOOP_FIELD, user_address)
    message_id = find_message_id(incoming)
    if not incoming.get_values("message-id"):
        message_id = incoming.derive_message_id(policy, "redirect")
        added += format_field("Message-ID", message_id)
    if incoming.header_digest and needs_digest_field(incoming, header):
        added += format_field(DIGEST_FIELD, incoming.header_digest)
    sender = _choose_sender(incoming, policy, user_address)
    return OutgoingMail("redirect", sender, recipient, message_id, added + _remove_trace(header))


def _check_loop(incoming: IncomingMail, user_address: str) -> None:
    # The unedited header is examined, so that a script cannot disable the check with editheader.
    forwarders = incoming.get_values(LOOP_FIELD.lower())
    if len(forwarders) >= REDIRECTS_MAX:
        raise NotSentError(f"mail loop: the message has been redirected {len(forwarders)} times")
    own = {fold(each) for each in (user_address, incoming.recipient, *incoming.user_addresses)}
    if any(fold(forwarder) in own for forwarder in forwarders):
        raise NotSentError("mail loop: this account has already redirected this message")
    if (hops := len(incoming.get_values("received"))) >= HOPS_MAX:
        raise NotSentError(f"mail loop: the message has {hops} Received fields")


def _choose_sender(incoming: IncomingMail, policy: OutgoingPolicy, user_address: str) -> str:
    # A bounce must keep its null sender, or its own bounce would be redirected again.
    if not incoming.sender or policy.redirect_sender == "<>":
        return ""
    choices = {
        # A bounce to a sender without a domain would reach an unrelated local user.
        "sender": user_address if incoming.has_unqualified_sender else incoming.sender,
        "recipient": user_address,
        "orig_recipient": incoming.recipient,
    }
    address = choices.get(policy.redirect_sender, policy.redirect_sender)
    return to_smtp_address(address, "envelope sender")


def _remove_trace(header: bytes) -> bytes:
    """Remove Return-Path, which only the final delivery may add (RFC 5321 section 4.4)."""
    kept, position = [], 0
    for name, start, end in locate_fields(header):
        if name == b"return-path":
            kept.append(header[position:start])
            position = end
    remainder = b"".join([*kept, header[position:]])
    # A malformed header that starts with white space would continue the field that is prepended.
    return b"X-Malformed-Header:" + remainder if remainder[:1] in (b" ", b"\t") else remainder
