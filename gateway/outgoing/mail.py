"""The input and the result of composing outgoing mail, and the policy that applies to it."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal

from mailraft.accounts.addresses.delimiter import DEFAULT_DELIMITER, RecipientDelimiter
from mailraft.mime.raw_fields import locate_fields
from mailraft.wire.addresses import (
    MailAddress,
    ascii_domain,
    fold,
    is_valid_domain,
)

# RFC 5321 section 4.5.3.1 allows 256 bytes, but SRS and VERP addresses can be longer.
ADDRESS_MAX_BYTES: Final = 512

OutgoingAction = Literal["redirect", "vacation", "reject", "dsn", "notify"]


class NotSentError(Exception):
    """A rule forbids sending the mail. The text of the error states the rule."""


@dataclass(frozen=True, slots=True)
class OutgoingPolicy:
    """The settings of a site for outgoing mail.

    `redirect_sender` selects the envelope sender of a redirect. It is "sender" for that of the
    incoming message, "recipient" for the primary address of the user, "orig_recipient" for the
    envelope recipient, which may be an alias, "<>" for the null sender, or a fixed address.
    `postmaster` is the author of rejections, and defaults to postmaster in the recipient's domain.

    If `vacation_from_recipient` is true, the envelope sender of a vacation reply is the address of
    the user instead of the null sender. If `vacation_check_recipient` is false, a message is
    answered even if its header does not name the user. If `vacation_to_header_ignore_envelope` is
    true, the To field of the reply names the author of the message even if the envelope sender
    differs, as it does after a rewrite by SRS. The reply always goes to the envelope sender.
    """

    hostname: str
    postmaster: str = ""
    redirect_sender: str = "sender"
    vacation_from_recipient: bool = False
    vacation_check_recipient: bool = True
    vacation_to_header_ignore_envelope: bool = False


@dataclass(frozen=True)
class IncomingMail:
    """A message that is being delivered to one user.

    `sender` and `recipient` are the envelope addresses without angle brackets. `header` is the
    header of the message. `delivery_id` must be the same in every retry of the delivery, because
    the Message-ID of outgoing mail is derived from it. `user_addresses` are further addresses of
    the user, with the primary address first. `aliases` are the user's own aliases among the
    addresses of the message, or None if they are not known, in which case `recipient` counts as
    one. `other_users` holds the folded addresses of the message that belong to other accounts.
    `header_digest` is the hash by which later recipients recognize copies of the message.
    `personal_name` is that of the user's account.
    """

    sender: str
    recipient: str
    header: bytes
    delivery_id: bytes
    time_s: float
    user_addresses: tuple[str, ...] = ()
    aliases: tuple[str, ...] | None = None
    other_users: frozenset[str] = frozenset()
    delimiter: RecipientDelimiter = DEFAULT_DELIMITER
    header_digest: str = ""
    personal_name: str = ""

    @cached_property
    def _fields(self) -> dict[str, list[bytes]]:
        fields: dict[str, list[bytes]] = {}
        for name, start, end in locate_fields(self.header):
            fields.setdefault(name.decode(), []).append(self.header[start:end])
        return fields

    def get_values(self, name: str) -> list[str]:
        """Return the unfolded values of the header fields that have a lower-case name."""
        values = (field.partition(b":")[2] for field in self._fields.get(name, ()))
        unfolded = (value.replace(b"\r", b"").replace(b"\n", b"") for value in values)
        return [value.strip().decode(errors="surrogateescape") for value in unfolded]

    def get_first_value(self, name: str) -> str:
        """Return the unfolded value of the first header field that has a name, or ""."""
        return next(iter(self.get_values(name)), "")

    @property
    def user_address(self) -> str:
        """The primary address of the user, or the envelope recipient if that is not known."""
        return next((each for each in self.user_addresses if "@" in each), self.recipient)

    @property
    def has_unqualified_sender(self) -> bool:
        """Whether the envelope sender lacks a domain, so that the relay would append its own."""
        return bool(self.sender) and not MailAddress.parse(self.sender).domain

    def to_reply_address(self) -> str:
        """Return the recipient of an automatic reply. Raises NotSentError if there is none."""
        if self.has_unqualified_sender:
            raise NotSentError("the envelope sender has no domain")
        return to_smtp_address(self.sender, "envelope sender")

    def derive_message_id(self, policy: OutgoingPolicy, *purpose: str) -> str:
        """Return a Message-ID that is the same on every gateway and in every retry."""
        text = "\0".join((fold(self.user_address), *purpose)).encode(errors="replace")
        digest = hashlib.sha256(self.delivery_id + text).hexdigest()
        # The host name differs between gateways, so it is only a fallback.
        domains = (MailAddress.parse(self.user_address).domain, policy.hostname)
        domain = next(filter(is_valid_domain, domains), "invalid")
        return f"<sieve-{digest[:32]}@{ascii_domain(domain)}>"


@dataclass(frozen=True, slots=True)
class OutgoingMail:
    """A composed message with its envelope. An empty `sender` is the null sender.

    For a redirect, `content` is only the header, and the body of the incoming message follows it.
    `fallback_sender` replaces a null sender that the relay refuses.
    """

    action: OutgoingAction
    sender: str
    recipient: str
    message_id: str
    content: bytes
    fallback_sender: str = ""


def to_smtp_address(address: str, role: str) -> str:
    """Return an address in the form that is safe in an SMTP command and in a header field.

    An international domain is converted to ASCII, so that only an international local part requires
    SMTPUTF8. Raises NotSentError, which names the `role`, if the text is not a single address.
    """
    try:
        text = MailAddress.parse(address).with_ascii_domain().to_quoted()
    except ValueError as error:
        raise NotSentError(f"the {role} {address[:100]!r} is not valid: {error}") from None
    if len(text.encode()) > ADDRESS_MAX_BYTES:
        raise NotSentError(f"the {role} is longer than {ADDRESS_MAX_BYTES} bytes")
    return text
