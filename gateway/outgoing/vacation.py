"""Decides whether a message may be answered automatically, and composes the vacation reply.

The rules are those of RFC 5230 sections 4.5, 4.6 and 5, and of RFC 3834 section 2. The caller
enforces the interval between two replies, with the key that `derive_reply_key` returns.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from mailraft.accounts.addresses.delimiter import DEFAULT_DELIMITER
from mailraft.gateway.outgoing import fields
from mailraft.gateway.outgoing.mail import (
    IncomingMail,
    NotSentError,
    OutgoingMail,
    OutgoingPolicy,
    to_smtp_address,
)
from mailraft.mime.addresses import parse_addresses
from mailraft.mime.compose.body import format_text_part, normalize_lines
from mailraft.mime.compose.header import format_field, remove_controls
from mailraft.mime.fields import decode_value
from mailraft.mime.raw_fields import find_empty_line, locate_fields
from mailraft.sieve.actions import Vacation
from mailraft.wire.addresses import MailAddress, fold

DEFAULT_SUBJECT: Final = "Automated reply"
_RECIPIENT_FIELDS: Final = ("to", "cc", "bcc", "resent-to", "resent-cc", "resent-bcc")
_AUTHOR_FIELDS: Final = ("sender", "resent-from", "from")
_LIST_FIELDS: Final = (
    *("list-id", "list-help", "list-subscribe", "list-unsubscribe"),
    *("list-post", "list-owner", "list-archive"),
)
_ADDRESS_FIELDS_MAX: Final = 16  # This limits the time that one header can take to parse.
_SYSTEM_LOCAL_PART = re.compile(
    r"mailer-daemon|double-bounce|listserv|majordomo|owner-.*|.*-(?:request|owner|bounces)"
    r"|(?:no|do[-_.]?not)[-_.]?reply"
)
_KEYWORD = re.compile(r"(?:\s|\([^()]*\))*+([^\s;,(]*)")


def derive_reply_key(action: Vacation, sender: str) -> str:
    """Return the hash under which a reply to an envelope sender is remembered."""
    text = f"{fold(sender)}\0{action.handle}"
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]


def compose_vacation(
    action: Vacation, incoming: IncomingMail, policy: OutgoingPolicy
) -> OutgoingMail:
    """Return the reply to a message. Raises NotSentError if the message must not be answered."""
    aliases = (incoming.recipient,) if incoming.aliases is None else incoming.aliases
    own = (*aliases, *action.addresses, *incoming.user_addresses)
    _check_sender(incoming, own)
    _check_header(incoming)
    addressed = _find_addressed(incoming, own)
    if addressed is None and policy.vacation_check_recipient:
        raise NotSentError("no address of the user appears among the recipients in the header")
    recipient = incoming.to_reply_address()
    message_id = incoming.derive_message_id(policy, "vacation")
    author = _format_author(action, incoming.personal_name, addressed or incoming.user_address)
    content = [
        format_field("From", author),
        format_field("To", _format_addressee(incoming, policy, recipient)),
        fields.format_subject(_choose_subject(action, incoming)),
        fields.format_reply_fields(incoming, message_id, "vacation"),
        _format_body(action),
    ]
    reply = OutgoingMail("vacation", "", recipient, message_id, b"".join(content))
    # A script must not be able to choose the envelope sender.
    try:
        user_address = to_smtp_address(incoming.user_address, "address of the user")
    except NotSentError:
        if policy.vacation_from_recipient:
            raise
        return reply
    if policy.vacation_from_recipient:
        return replace(reply, sender=user_address)
    return replace(reply, fallback_sender=user_address)


def list_possible_aliases(incoming: IncomingMail) -> list[str]:
    """Return the addresses of a message that matter for a reply if they are the user's own."""
    recipients = (address for _, address in _read_mailboxes(incoming, _RECIPIENT_FIELDS))
    return [incoming.sender, *recipients]


def _find_own(incoming: IncomingMail, addresses: Iterable[str], own: Iterable[str]) -> str | None:
    """Return the first of the user's addresses that is among `addresses`, with any extension."""
    named = set(map(fold, addresses)) - incoming.other_users
    named |= {incoming.delimiter.strip(MailAddress.parse(each)).to_unquoted() for each in named}
    return next((each for each in own if fold(each) in named), None)


def _check_sender(incoming: IncomingMail, own: Iterable[str]) -> None:
    sender = incoming.sender
    if not sender:
        raise NotSentError("the envelope sender is null")
    if _find_own(incoming, [sender], own):
        raise NotSentError("the sender is an address of the user")
    if _SYSTEM_LOCAL_PART.fullmatch(DEFAULT_DELIMITER.fold_user(sender)):
        raise NotSentError("the sender is a mail system or a list manager")


def _read_keywords(values: Iterable[str]) -> set[str]:
    """Return the first word of each value in lower case, without comments and parameters."""
    return {match[1].lower() for value in values if (match := _KEYWORD.match(value))}


def _check_header(incoming: IncomingMail) -> None:
    if _read_keywords(incoming.get_values("auto-submitted")) - {"no"}:
        raise NotSentError("the message was submitted automatically")
    if any(incoming.get_values(name) for name in _LIST_FIELDS):
        raise NotSentError("the message comes from a mailing list")
    if _read_keywords(incoming.get_values("precedence")) & {"bulk", "junk", "list"}:
        raise NotSentError("the Precedence field marks the message as bulk mail")
    suppressed = ",".join(incoming.get_values("x-auto-response-suppress")).split(",")
    if _read_keywords(suppressed) & {"all", "oof"}:
        raise NotSentError("the X-Auto-Response-Suppress field forbids a reply")
    if "multipart/report" in _read_keywords(incoming.get_values("content-type")):
        raise NotSentError("the message is a delivery or disposition report")
    spam_fields = ("x-spam", "x-spam-flag", "x-spam-status")
    if any("yes" in _read_keywords(incoming.get_values(name)) for name in spam_fields):
        raise NotSentError("the message is marked as spam, so its sender is probably forged")


def _parse_mailboxes(values: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the display name and the address of each mailbox in some address fields."""
    for value in islice(values, _ADDRESS_FIELDS_MAX):
        for name, local_part, domain in parse_addresses(decode_value(value))[0]:
            if domain:
                yield name, f"{local_part}@{domain}"


def _read_mailboxes(incoming: IncomingMail, names: Iterable[str]) -> Iterator[tuple[str, str]]:
    return _parse_mailboxes(value for name in names for value in incoming.get_values(name))


def _find_addressed(incoming: IncomingMail, own: Iterable[str]) -> str | None:
    """Return the first of the user's addresses that the header names as a recipient."""
    named = (address for _, address in _read_mailboxes(incoming, _RECIPIENT_FIELDS))
    return _find_own(incoming, named, own)


def _format_addressee(incoming: IncomingMail, policy: OutgoingPolicy, recipient: str) -> str:
    for name, address in _read_mailboxes(incoming, _AUTHOR_FIELDS):
        if policy.vacation_to_header_ignore_envelope or fold(address) == fold(recipient):
            with suppress(NotSentError):
                return fields.format_mailbox(name, to_smtp_address(address, "author"))
    return fields.format_mailbox("", recipient)


def _format_author(action: Vacation, personal_name: str, default: str) -> str:
    # RFC 5230 section 4.3 suggests to ignore a :from argument that is not valid.
    for name, address in _parse_mailboxes([remove_controls(action.sender or "")]):
        with suppress(NotSentError):
            return fields.format_mailbox(name, to_smtp_address(address, ":from address"))
    return fields.format_mailbox(personal_name, to_smtp_address(default, "address of the user"))


def _choose_subject(action: Vacation, incoming: IncomingMail) -> str:
    if subject := fields.decode_text(action.subject or ""):
        return subject
    original = fields.decode_text(incoming.get_first_value("subject"))
    return f"Auto: {original}" if original else DEFAULT_SUBJECT


def _format_body(action: Vacation) -> bytes:
    """Return the content fields and the body of the reply."""
    reason = action.reason.encode(errors="replace")
    if action.is_mime:
        entity = normalize_lines(reason)
        body_start = find_empty_line(entity, 0, len(entity))
        header = entity[: body_start or 0]
        located = list(locate_fields(header))
        if located or header == b"\r\n":
            # Only content fields have a meaning in a MIME entity (RFC 2046 section 5.1). Any other
            # field would become a field of the reply, such as a second From or a Bcc.
            content_fields = (
                header[start:end] for name, start, end in located if name.startswith(b"content-")
            )
            return b"".join(content_fields) + b"\r\n" + entity[body_start:]
    return format_text_part("text/plain; charset=utf-8", reason)
