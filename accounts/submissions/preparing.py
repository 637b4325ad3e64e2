"""Completes the header of a submitted message, and derives its envelope (RFC 6409 section 8)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from mailraft.accounts.submissions.attachments import check_size
from mailraft.accounts.submissions.composing import ADDRESS_MAX_BYTES, Authorship, make_message_id
from mailraft.accounts.submissions.message_bytes import MessageBytes, join_chunks
from mailraft.accounts.submissions.stand_in_ids import is_stand_in
from mailraft.mime.compose import submitted
from mailraft.mime.compose.body import has_normal_lines, is_ascii, is_utf8, iter_normalized
from mailraft.mime.compose.header import (
    LINE_MAX_BYTES,
    MESSAGE_ID,
    ComposeError,
    NamedAddress,
    format_address,
    format_date,
    format_field,
    has_long_line,
)
from mailraft.mime.raw_fields import locate_fields
from mailraft.v1.submission_pb2 import SendMessageRequest
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, fold

RECIPIENTS_MAX: Final = 1_000
AUTHORS_MAX: Final = 8
_AUTHOR_FIELDS: Final = ("from", "sender", "resent-from", "resent-sender")
_RECIPIENT_FIELDS: Final = ("to", "cc", "bcc")
_THREAD_FIELDS: Final = ("in-reply-to", "references")
_MIME_FIELDS: Final = ("mime-version", "content-type", "content-transfer-encoding")


@dataclass(frozen=True, slots=True)
class PreparedMessage:
    """A message with its envelope. `copy` is stored in Sent, and `payload` is transmitted."""

    copy: MessageBytes
    payload: MessageBytes
    payload_sha256: str
    message_id: str
    sender: str
    authors: tuple[str, ...]
    recipients: tuple[str, ...]
    has_parent: bool  # The header refers to an earlier message.


def prepare_message(
    raw: bytes,
    request: SendMessageRequest,
    authorship: Authorship,
    *,
    is_redated: bool,
    uses_relay: bool = False,
) -> PreparedMessage:
    """Return a message as it is stored and sent. Raises BadFieldError or MessageTooLargeError."""
    check_size(len(raw))
    try:
        return _prepare(raw, request, authorship, is_redated=is_redated, uses_relay=uses_relay)
    except ComposeError as error:
        if error.field in request.DESCRIPTOR.fields_by_name:
            raise errors.BadFieldError(fields={error.field: error.problem}) from None
        source = str(request.WhichOneof("source"))
        raise errors.BadFieldError(fields={source: str(error)}) from None


def _prepare(
    raw: bytes,
    request: SendMessageRequest,
    authorship: Authorship,
    *,
    is_redated: bool,
    uses_relay: bool,
) -> PreparedMessage:
    header, body_start = submitted.split_message(raw)
    if raw.find(b"\0", body_start) >= 0:
        raise ComposeError("the body", "has a NUL, which SMTP cannot transport; use base64")
    # Only the final delivery adds Return-Path (RFC 5321 section 4.4).
    header = submitted.remove_fields(header, ["return-path"])
    if is_redated:
        header = submitted.remove_fields(header, ["date"])
    header = _add_missing(header, "From", _format_default_author(authorship))
    header = _qualify_author(header, authorship.address)
    header = _declare_charset(header, raw, body_start)
    header = _add_missing(header, "Date", format_date(authorship.time_s))
    authors = _list_authors(header)
    new_id = make_message_id(request.account_id, authorship.request_id, authors[0])
    header = _add_missing(header, "Message-ID", new_id)
    sender, recipients = _derive_envelope(header, request)
    if body_start < len(raw) and not has_normal_lines(raw, body_start):
        raw = join_chunks(iter_normalized(raw, body_start))
        body_start = 0
    copy = MessageBytes(header + b"\r\n", memoryview(raw)[body_start:])
    check_size(len(copy))
    if has_long_line(header) or has_long_line(raw, body_start):
        problem = f"has a line of more than {LINE_MAX_BYTES} bytes; fold it or use quoted-printable"
        raise ComposeError("the message", problem)
    message_id = _parse_message_id(header)
    transmitted_header = _build_transmitted_header(header, message_id, uses_relay=uses_relay)
    payload = MessageBytes(transmitted_header, copy.body)
    return PreparedMessage(
        copy=copy,
        payload=payload,
        payload_sha256=payload.compute_sha256(),
        message_id=message_id,
        sender=sender,
        authors=authors,
        recipients=recipients,
        has_parent=_has_any_field(header, _THREAD_FIELDS),
    )


def _has_any_field(header: bytes, names: Iterable[str]) -> bool:
    return any(submitted.list_values(header, each) for each in names)


def _build_transmitted_header(header: bytes, message_id: str, *, uses_relay: bool) -> bytes:
    """Return the header that the recipients get, with its empty line."""
    if any(map(is_stand_in, submitted.list_values(header, "in-reply-to"))):
        header = submitted.remove_fields(header, ["in-reply-to"])
    # Amazon SES replaces the Message-ID, but keeps References, which an answer copies. A signature
    # can cover the absence of that field.
    if uses_relay and not _has_any_field(header, (*_THREAD_FIELDS, "dkim-signature")):
        header += format_field("References", message_id)
    return submitted.remove_bcc(header + b"\r\n")


def _format_default_author(authorship: Authorship) -> str:
    if not authorship.name or not authorship.address:
        return authorship.address
    return format_address(NamedAddress(authorship.name, authorship.address))


def _add_missing(header: bytes, name: str, value: str) -> bytes:
    if any(submitted.list_values(header, name)):
        return header
    return submitted.remove_fields(header, [name]) + format_field(name, value)


def _qualify_author(header: bytes, own_address: str) -> bytes:
    """Add the domain if From has only the account's own name (RFC 6409 section 4.2)."""
    authors = submitted.list_addresses(header, "from")
    own_name = MailAddress.parse(own_address).local_part
    if [fold(each.address) for each in authors] != [fold(own_name)]:
        return header
    author = format_address(authors[0]._replace(address=own_address))
    return submitted.remove_fields(header, ["from"]) + format_field("From", author)


def lacks_charset(raw: bytes) -> bool:
    """Return whether a message has text that is neither UTF-8 nor labelled with a charset."""
    try:
        header, body_start = submitted.split_message(raw)
    except ComposeError:
        return False  # Such a message is refused with its own cause.
    content_type = " ".join(submitted.list_values(header, "content-type")).strip().lower()
    is_text = not content_type or content_type.startswith("text/")
    return is_text and "charset" not in content_type and not is_utf8(raw, body_start)


def _declare_charset(header: bytes, raw: bytes, body_start: int) -> bytes:
    """Label a UTF-8 body without MIME fields, which would count as ASCII (RFC 2045 section 5.2)."""
    # A signature can cover the absence of a field.
    if _has_any_field(header, (*_MIME_FIELDS, "dkim-signature")):
        return header
    if is_ascii(raw, body_start):
        return header
    if not is_utf8(raw, body_start):
        return header  # The reader's guess is better than a wrong label.
    header += format_field("MIME-Version", "1.0")
    header += format_field("Content-Type", "text/plain; charset=utf-8")
    return header + format_field("Content-Transfer-Encoding", "8bit")


def _parse_message_id(header: bytes) -> str:
    value = next(filter(None, submitted.list_values(header, "message-id")))
    bare = value.partition(">")[0].rpartition("<")[2]
    if not MESSAGE_ID.fullmatch(bare):
        raise ComposeError("the field Message-ID", "must have the form <id@domain>")
    return f"<{bare}>"


def _list_authors(header: bytes) -> tuple[str, ...]:
    """Return the addresses of all originator fields, any of which a mail client may display."""
    for name in _AUTHOR_FIELDS:
        field = f"the field {name.title()}"
        for value in submitted.list_values(header, name):
            addresses = submitted.parse_address_list(field, value)
            # The relay would append a domain that has not been checked.
            if not addresses or not all(
                MailAddress.parse(each.address).domain for each in addresses
            ):
                raise ComposeError(field, "must have an address with a domain")
    authors = _list_addresses(header, _AUTHOR_FIELDS)
    if len(authors) > AUTHORS_MAX:
        raise ComposeError("the header", f"must name at most {AUTHORS_MAX} senders")
    return authors


def _derive_envelope(header: bytes, request: SendMessageRequest) -> tuple[str, tuple[str, ...]]:
    resent = _get_newest_resent_block(header)
    if request.mail_from:
        sender = parse_envelope_address("mail_from", request.mail_from)
    else:
        senders = _list_addresses(resent, ("resent-sender", "resent-from"))
        sender = (senders or _list_addresses(header, ("sender", "from")))[0]
    if len(request.rcpt_to) > RECIPIENTS_MAX:
        raise ComposeError("rcpt_to", f"must have at most {RECIPIENTS_MAX} addresses")
    if request.rcpt_to:
        recipients = tuple(parse_envelope_address("rcpt_to", each) for each in request.rcpt_to)
    elif resent:
        recipients = _list_addresses(resent, [f"resent-{each}" for each in _RECIPIENT_FIELDS])
    else:
        _check_reply_recipients(header, request)
        recipients = _list_addresses(header, _RECIPIENT_FIELDS)
    domain = MailAddress.parse(sender).domain
    if not domain:
        raise ComposeError("mail_from", "must have a domain")
    recipients = _deduplicate(
        each if MailAddress.parse(each).domain else _normalize("a recipient", f"{each}@{domain}")
        for each in recipients
    )
    if not 1 <= len(recipients) <= RECIPIENTS_MAX:
        problem = f"must have 1 to {RECIPIENTS_MAX} recipients, but has {len(recipients)}"
        raise ComposeError("the message", problem)
    return sender, recipients


def _check_reply_recipients(header: bytes, request: SendMessageRequest) -> None:
    """Refuse a reply that would miss the author of its original, or reach an unrelated user."""
    if request.fields.HasField("reply") and not submitted.list_values(header, "to"):
        raise ComposeError("to", "must be set, because the original has no address to reply to")
    if request.HasField("fields") or not submitted.list_values(header, "in-reply-to"):
        return
    # A program that copies `Smith, John <john@example.net>` from the original yields such a pair.
    for name in _RECIPIENT_FIELDS:
        for first, second in pairwise(submitted.list_addresses(header, name)):
            if second.name and not first.name and not MailAddress.parse(first.address).domain:
                problem = f"has {first.address[:100]!r}, which needs a domain or is part of a name"
                raise ComposeError(f"the field {name.title()}", problem)


def _get_newest_resent_block(header: bytes) -> bytes:
    """Return the first run of Resent- fields, as earlier recipients must not get the mail again."""
    block: dict[bytes, bytes] = {}
    for name, start, end in locate_fields(header):
        if name.startswith(b"resent-") and name not in block:
            block[name] = header[start:end]
        elif block:
            break
    return b"".join(block.values())


def _list_addresses(header: bytes, names: Iterable[str]) -> tuple[str, ...]:
    return _deduplicate(
        _normalize(f"the field {name.title()}", each.address)
        for name in names
        for each in submitted.list_addresses(header, name)
    )


def parse_envelope_address(field: str, text: str) -> str:
    """Return one address as it appears in an envelope, or raise ComposeError."""
    addresses = submitted.parse_address_list(field, text)
    if len(addresses) != 1:
        raise ComposeError(field, f"has {text[:100]!r}, which is not one address")
    return _normalize(field, addresses[0].address)


def _normalize(field: str, address: str) -> str:
    """Return an address in the form that is safe in an SMTP command."""
    try:
        quoted = MailAddress.parse(address).with_ascii_domain().to_quoted()
        size_bytes = len(quoted.encode())
    except ValueError as error:
        raise ComposeError(field, f"has the address {address[:100]!r}, in which {error}") from None
    if size_bytes > ADDRESS_MAX_BYTES:
        raise ComposeError(field, f"has an address of more than {ADDRESS_MAX_BYTES} bytes")
    return quoted


def _deduplicate(addresses: Iterable[str]) -> tuple[str, ...]:
    """Keep the first spelling of each address. The case of a local part can matter (RFC 5321)."""
    first: dict[tuple[str, str], str] = {}
    for each in addresses:
        parsed = MailAddress.parse(each)
        first.setdefault((parsed.local_part, fold(parsed.domain)), each)
    return tuple(first.values())
