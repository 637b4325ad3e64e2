"""Turns the fields of a message into its bytes.

Equal input gives equal bytes, so that a retry is recognized. The sender is not checked here.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence, Sized
from dataclasses import dataclass
from functools import partial
from typing import Final

from mailraft.accounts.submissions import originals
from mailraft.accounts.submissions.attachments import check_size, load_attachments
from mailraft.accounts.submissions.message_bytes import join_chunks
from mailraft.accounts.submissions.offloading import is_small_request, run_work
from mailraft.accounts.submissions.reply_recipients import NAME_MAX_CHARS, ReplyIdentity
from mailraft.client import AsyncClient
from mailraft.mime.compose import header
from mailraft.mime.compose.body import AttachedFile, encode_pieces, format_body
from mailraft.mime.compose.header import ComposeError, NamedAddress
from mailraft.mime.compose.structured import format_custom_field
from mailraft.mime.compose.submitted import parse_address_list
from mailraft.v1.compose_pb2 import EmailAddress, HeaderField, MessageFields
from mailraft.v1.message_pb2 import Message
from mailraft.wire import errors
from mailraft.wire.addresses import MailAddress, ascii_domain, fold

ADDRESSES_MAX: Final = 1_000
ADDRESS_MAX_BYTES: Final = 254
HEADERS_MAX: Final = 100
_VALUE_MAX_CHARS: Final = 8_000
_ADDRESS_FIELDS: Final = {"reply_to": "Reply-To", "to": "To", "cc": "Cc", "bcc": "Bcc"}
_THREAD_FIELDS: Final = ("in-reply-to", "references")
_FIELD_NAME = re.compile(r"[!-9;-~]{1,76}")
_RESERVED_NAME = re.compile(
    r"from|sender|to|cc|bcc|reply-to|subject|date|message-id|mime-version|return-path|received"
    r"|delivered-to|resent-.*|content-(?!language$).*"
)


@dataclass(frozen=True, slots=True)
class Authorship:
    """The values of a message that do not come from its fields.

    `address` is the default of From, and `name` is its display name. Only a reply uses `identity`.
    """

    address: str
    identity: ReplyIdentity
    request_id: bytes
    time_s: float
    name: str = ""


def reads_stored_mail(fields: MessageFields) -> bool:
    """Return whether composing can copy stored mail, as even a blob ID can name a message."""
    sources = {each.WhichOneof("source") for each in fields.attachments}
    return fields.HasField("original") or not sources.isdisjoint(("part", "blob_id"))


def chooses_thread(fields: MessageFields) -> bool:
    """Return whether the fields name an original, or set In-Reply-To or References themselves."""
    names = {each.name.lower() for each in fields.headers}
    return fields.HasField("original") or not names.isdisjoint(_THREAD_FIELDS)


def make_message_id(account_id: str, request_id: bytes, address: str) -> str:
    """Return a Message-ID in angle brackets, which reveals neither the account nor the request."""
    digest = hashlib.sha256(request_id + account_id.encode()).hexdigest()
    domain = ascii_domain(MailAddress.parse(address).domain) or "localhost"
    return f"<{digest[:32]}@{domain}>"


async def compose(
    mail: AsyncClient,
    account_id: str,
    fields: MessageFields,
    authorship: Authorship,
    *,
    replaced: Message | None = None,
    is_draft: bool = False,
) -> bytes:
    """Return a message with its Bcc field, reading what the fields refer to through `mail`.

    The message stays in the thread of the draft `replaced`, unless its fields choose a thread.
    Raises BadFieldError, MessageTooLargeError, or the error of a read.
    """
    try:
        return await _compose(
            mail, account_id, fields, authorship, replaced=replaced, is_draft=is_draft
        )
    except ComposeError as error:
        raise errors.BadFieldError(fields={f"fields.{error.field}": error.problem}) from None
    except errors.MessageNotFoundError:
        ids = [fields.reply.message_id, fields.forward.message_id]
        ids += [each.part.message_id for each in fields.attachments]
        listed = ", ".join(dict.fromkeys(filter(None, ids)))
        problem = (
            f"the reply, forward or attachments name a message that does not exist: {listed[:200]}"
        )
        raise errors.MessageNotFoundError(problem) from None


async def _compose(
    mail: AsyncClient,
    account_id: str,
    fields: MessageFields,
    authorship: Authorship,
    *,
    replaced: Message | None,
    is_draft: bool,
) -> bytes:
    _check_limits(fields)
    email = fields.from_address.email or authorship.address
    author = _parse_address(
        "from_address", EmailAddress(name=fields.from_address.name, email=email)
    )
    # Another address may be that of a team, for which the personal name would be wrong.
    if not author.name and fold(author.address) == fold(authorship.address):
        author = author._replace(name=authorship.name)
    files = await load_attachments(mail, account_id, fields.attachments, fields.html)
    is_small = is_small_request() and not files and not fields.HasField("original")
    build = partial(_build_outline, fields, files, is_draft=is_draft)
    outline = await run_work(build, is_small=is_small)
    if fields.HasField("reply"):
        identity = authorship.identity.with_addresses(author.address, authorship.address)
        await originals.add_reply(mail, account_id, fields.reply, outline, identity)
    elif fields.HasField("forward"):
        await originals.add_forward(mail, account_id, fields.forward, outline)
    elif replaced is not None and not chooses_thread(fields):
        originals.keep_thread(outline, replaced.derived)
    message_id = make_message_id(account_id, authorship.request_id, author.address)
    first_fields = [
        header.format_field("Date", header.format_date(authorship.time_s)),
        header.format_field("Message-ID", message_id),
        header.format_field("From", header.format_address(author)),
    ]
    raw = await run_work(partial(_format_message, first_fields, outline), is_small=is_small)
    check_size(len(raw))
    return raw


def _check_limits(fields: MessageFields) -> None:
    for name in _ADDRESS_FIELDS:
        _check_count(name, getattr(fields, name), ADDRESSES_MAX)
    _check_count("headers", fields.headers, HEADERS_MAX)
    header.check_line("subject", fields.subject, originals.SUBJECT_MAX_CHARS)


def _check_count(field: str, values: Sized, count_max: int) -> None:
    if len(values) > count_max:
        raise ComposeError(field, f"must have at most {count_max} entries")


def _build_outline(
    fields: MessageFields, files: list[AttachedFile], *, is_draft: bool
) -> originals.MessageOutline:
    outline = originals.MessageOutline(fields.subject, fields.text, fields.html, files)
    check_size(len(outline.text) + len(outline.html))
    for name, text in (("text", outline.text), ("html", outline.html)):
        if "\0" in text:
            raise ComposeError(name, "must not contain NUL; send binary data as an attachment")
    for name, field_name in _ADDRESS_FIELDS.items():
        # Sending a draft does not check its Reply-To field again.
        parse = _parse_draft_recipient if is_draft and name != "reply_to" else _parse_address
        outline.addresses[field_name] = [
            parse(f"{name}[{index}]", each) for index, each in enumerate(getattr(fields, name))
        ]
    for index, each in enumerate(fields.headers):
        _check_header(f"headers[{index}]", each, has_original=fields.HasField("original"))
        outline.other_fields.append(_format_header(f"headers[{index}]", each))
    return outline


def _parse_draft_recipient(field: str, given: EmailAddress) -> NamedAddress:
    """Keep an incomplete address as a name without an address, which stops the draft's sending."""
    try:
        return _parse_address(field, given)
    except ComposeError:
        text = f"{given.name} {given.email}".strip(" ")
        header.check_line(field, text, NAME_MAX_CHARS + ADDRESS_MAX_BYTES)
        return NamedAddress(text, "")


def _parse_address(field: str, given: EmailAddress) -> NamedAddress:
    email_field = f"{field}.email"
    header.check_line(email_field, given.email, header.LINE_MAX_BYTES)
    parsed = parse_address_list(email_field, given.email)
    if len(parsed) != 1:
        raise ComposeError(email_field, f"must be one address, but is {given.email[:100]!r}")
    name = given.name or parsed[0].name
    header.check_line(f"{field}.name", name, NAME_MAX_CHARS)
    try:
        address = MailAddress.parse(parsed[0].address).with_ascii_domain().to_quoted()
    except ValueError as error:
        raise ComposeError(email_field, f"is not an address: {error}") from None
    if len(address.encode()) > ADDRESS_MAX_BYTES:
        raise ComposeError(email_field, f"must have at most {ADDRESS_MAX_BYTES} bytes")
    return NamedAddress(name, address)


def _check_header(field: str, given: HeaderField, *, has_original: bool) -> None:
    if not _FIELD_NAME.fullmatch(given.name):
        problem = "must have 1 to 76 printable ASCII characters, without a colon or a space"
        raise ComposeError(f"{field}.name", problem)
    name = given.name.lower()
    links_thread = has_original and name in _THREAD_FIELDS
    if links_thread or _RESERVED_NAME.fullmatch(name):
        problem = f"must not be {given.name}, which the server writes; send raw bytes to set it"
        raise ComposeError(f"{field}.name", problem)
    header.check_line(f"{field}.value", given.value, _VALUE_MAX_CHARS)


def _format_header(field: str, given: HeaderField) -> bytes:
    try:
        return format_custom_field(given.name, given.value)
    except ComposeError as error:
        raise ComposeError(f"{field}.value", error.problem) from None


def _format_message(first_fields: Sequence[bytes], outline: originals.MessageOutline) -> bytes:
    pieces = list(first_fields)
    for name, addresses in outline.addresses.items():
        if addresses:
            value = ", ".join(map(header.format_address, addresses))
            pieces.append(header.format_field(name, value))
    if outline.subject.strip():
        pieces.append(header.format_text_field("Subject", outline.subject))
    pieces += outline.other_fields
    pieces.append(header.format_field("MIME-Version", "1.0"))
    body = format_body(outline.text, outline.html, outline.files)
    return join_chunks(encode_pieces([*pieces, *body]))
