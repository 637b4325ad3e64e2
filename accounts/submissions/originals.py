"""Adds to a reply or a forward what it takes from the original (RFC 5322 section 3.6)."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import unquote

from mailraft.accounts.submissions.attachments import collect_chunks, load_part
from mailraft.client import AsyncClient, MessageView
from mailraft.mime.addresses import ADDRESSES_MAX
from mailraft.mime.compose import header
from mailraft.mime.compose.body import AttachedFile
from mailraft.mime.compose.header import ComposeError, NamedAddress
from mailraft.mime.compose.submitted import remove_bcc
from mailraft.mime.html_lines import convert_to_lines
from mailraft.v1.compose_pb2 import Forward, Reply
from mailraft.v1.display_pb2 import DisplayPart, GetDisplayMessageResponse
from mailraft.v1.message_pb2 import Address, Derived, Envelope
from mailraft.wire.addresses import MailAddress, fold
from mailraft.wire.derived_text import get_header_values

SUBJECT_MAX_CHARS: Final = 2_000
NAME_MAX_CHARS: Final = 150  # Even at four bytes each, these fit into one line.
# Outlook translates the prefixes. "VS:" is omitted, because its meaning depends on the language.
_PREFIX_SPELLINGS: Final = {
    "Re:": re.compile(
        r"(?:re|aw|sv|antw|odp|res|回复|答复)(?:\[\d+\])?\s?[:\uff1a]", re.IGNORECASE
    ),
    "Fwd:": re.compile(r"(?:fwd?|wg|tr|rv|enc|转发)\s?[:\uff1a]", re.IGNORECASE),
}
_CID_URL = re.compile(r"""cid:([^\s"'<>)]+)""", re.IGNORECASE)


@dataclass(slots=True)
class MessageOutline:
    """The content of a message that is being composed, with its addresses by field name."""

    subject: str
    text: str
    html: str
    files: list[AttachedFile]
    addresses: dict[str, list[NamedAddress]] = field(default_factory=dict)
    other_fields: list[bytes] = field(default_factory=list)


async def add_reply(
    mail: AsyncClient,
    account_id: str,
    reply: Reply,
    outline: MessageOutline,
    own_addresses: Collection[str],
) -> None:
    """Add the recipients, the subject, the references and the quotation of a reply."""
    if reply.quote:
        shown = await mail.get_display_message(account_id, reply.message_id)
        await asyncio.to_thread(_add_quotation, outline, shown)
        original = shown.message
    else:
        original = await mail.get_message(account_id, reply.message_id, view=MessageView.ENVELOPE)
    envelope = original.derived.envelope
    longest_count = max(len(envelope.to_addrs), len(envelope.cc_addrs))
    if reply.to_all and original.derived.truncated and longest_count >= ADDRESSES_MAX:
        problem = f"cannot copy more than {ADDRESSES_MAX} recipients of a field; list them in cc"
        raise ComposeError("reply.to_all", problem)
    _add_recipients(outline, envelope, set(map(fold, own_addresses)), to_all=reply.to_all)
    if header.MESSAGE_ID.fullmatch(envelope.message_id):
        outline.other_fields.append(header.format_field("In-Reply-To", f"<{envelope.message_id}>"))
    _link_to_original(outline, original.derived, "Re:")


def _link_to_original(outline: MessageOutline, original: Derived, prefix: str) -> None:
    envelope = original.envelope
    ancestors = original.references or envelope.in_reply_to
    outline.other_fields.append(header.format_references([*ancestors, envelope.message_id]))
    if not outline.subject:
        has_prefix = _PREFIX_SPELLINGS[prefix].match(envelope.subject)
        outline.subject = envelope.subject if has_prefix else f"{prefix} {envelope.subject}"


def _add_recipients(
    outline: MessageOutline, original: Envelope, own: set[str], *, to_all: bool
) -> None:
    if not outline.addresses["To"]:
        # A contact form writes from the account's address, and names its user in Reply-To.
        targets = _convert_addresses(original.reply_to_addrs or original.from_addrs)
        if _is_own_mail(original, own) and original.to_addrs:
            targets = _convert_addresses(original.to_addrs)
        outline.addresses["To"] = targets
    if not to_all:
        return
    seen = own | {
        fold(each.address) for name in ("To", "Cc", "Bcc") for each in outline.addresses[name]
    }
    for each in _convert_addresses([*original.to_addrs, *original.cc_addrs]):
        if fold(each.address) not in seen:
            seen.add(fold(each.address))
            outline.addresses["Cc"].append(each)


def _is_own_mail(original: Envelope, own: set[str]) -> bool:
    """Return whether the account wrote a message to somebody else."""
    authors = {fold(f"{each.mailbox}@{each.host}".rstrip("@")) for each in original.from_addrs}
    recipients = {fold(f"{each.mailbox}@{each.host}".rstrip("@")) for each in original.to_addrs}
    return not authors.isdisjoint(own) and not recipients <= own


def _convert_addresses(addresses: Iterable[Address]) -> list[NamedAddress]:
    converted = []
    for each in addresses:
        if not each.host and not each.without_host:  # This starts or ends a group.
            continue
        address = MailAddress(each.mailbox, each.host)
        try:
            quoted = address.with_ascii_domain().to_quoted()
        except ValueError as error:
            problem = f"cannot go to {address.to_unquoted()!r}, because {error}; set `to` instead"
            raise ComposeError("reply", problem) from None
        converted.append(NamedAddress(each.name[:NAME_MAX_CHARS], quoted))
    return converted


def _add_quotation(outline: MessageOutline, shown: GetDisplayMessageResponse) -> None:
    derived = shown.message.derived
    attribution = f"{_describe_field(derived, 'from')} wrote:"
    if derived.envelope.date:
        attribution = f"On {derived.envelope.date}, {attribution}"
    text = _join_text(shown.text_body)
    if outline.text or not outline.html:
        lines = (f"> {line}".rstrip() for line in text.splitlines())
        outline.text = "\n".join([outline.text.rstrip("\n"), "", attribution, *lines])
    if outline.html:
        outline.html += _escape_text(attribution)
        outline.html += f'<blockquote type="cite">{_escape_text(text)}</blockquote>'


async def add_forward(
    mail: AsyncClient, account_id: str, forward: Forward, outline: MessageOutline
) -> None:
    """Add the subject, the references and the content of a forwarded message."""
    shown = await mail.get_display_message(account_id, forward.message_id)
    _link_to_original(outline, shown.message.derived, "Fwd:")
    body_parts = [*shown.text_body, *shown.html_body]
    is_incomplete = shown.truncated or any(each.text_truncated for each in body_parts)
    if forward.as_attachment or is_incomplete:
        raw = await collect_chunks(mail.download(account_id, forward.message_id), outline.files)
        raw = await asyncio.to_thread(remove_bcc, raw)
        outline.files.append(AttachedFile(raw, "message/rfc822", name="Forwarded message.eml"))
        return
    await asyncio.to_thread(_add_forwarded_text, outline, shown)
    used_ids = {unquote(url) for each in shown.html_body for url in _CID_URL.findall(each.text)}
    media = [each for each in body_parts if not each.media_type.startswith("text/")]
    parts = {each.part_id: each for each in (*media, *shown.attachments)}
    for part in parts.values():
        file = await load_part(mail, account_id, forward.message_id, part, outline.files)
        if file.content_id not in used_ids:  # A mail client would hide an unused inline file.
            file = replace(file, content_id="")
        outline.files.append(file)


def _add_forwarded_text(outline: MessageOutline, shown: GetDisplayMessageResponse) -> None:
    lines = ["-------- Forwarded message --------"]
    for name in ("From", "Date", "Subject", "To", "Cc"):
        if value := _describe_field(shown.message.derived, name.lower()):
            lines.append(f"{name}: {value}")  # noqa: PERF401 (A comprehension is harder to read.)
    introduction = "\n".join(lines)
    comment = outline.text or convert_to_lines(outline.html)
    if outline.html or any(each.media_type == "text/html" for each in shown.html_body):
        pieces = [outline.html or _escape_text(comment), _escape_text(introduction)]
        pieces += [
            each.text if each.media_type == "text/html" else _escape_text(each.text)
            for each in shown.html_body
        ]
        outline.html = "<br>\n".join(pieces)
    outline.text = "\n\n".join([comment.rstrip("\n"), introduction, _join_text(shown.text_body)])


def _describe_field(derived: Derived, name: str) -> str:
    return ", ".join(filter(None, get_header_values(derived, name) or ()))


def _join_text(parts: Iterable[DisplayPart]) -> str:
    return "\n".join(
        convert_to_lines(each.text) if each.media_type == "text/html" else each.text
        for each in parts
    )


def _escape_text(text: str) -> str:
    lines = html.escape(text).splitlines()
    return "<div>" + "<br>\n".join(lines) + "</div>"
