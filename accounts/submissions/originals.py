"""Adds to a reply or a forward what it takes from the original (RFC 5322 section 3.6)."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

from mailraft.accounts.submissions import reply_recipients
from mailraft.accounts.submissions.attachments import StoredParts, collect_chunks
from mailraft.accounts.submissions.reply_recipients import ReplyIdentity
from mailraft.accounts.submissions.stand_in_ids import choose_parent_id, is_stand_in
from mailraft.client import AsyncClient, MessageView
from mailraft.mime.compose import header
from mailraft.mime.compose.body import AttachedFile
from mailraft.mime.compose.header import NamedAddress
from mailraft.mime.compose.quotation import append_to_body, remove_end_tags, sanitize_html
from mailraft.mime.compose.resources import HtmlReferences
from mailraft.mime.compose.submitted import remove_bcc
from mailraft.mime.fields import HEADER_MAX_BYTES
from mailraft.mime.html_lines import convert_to_lines
from mailraft.v1.compose_pb2 import Forward, Reply
from mailraft.v1.display_pb2 import DisplayPart, GetDisplayMessageResponse
from mailraft.v1.message_pb2 import Derived, Envelope
from mailraft.wire.derived_text import get_header_values

SUBJECT_MAX_CHARS: Final = 2_000
# Outlook translates the prefixes. "VS:" is omitted, because its meaning depends on the language.
_PREFIX_SPELLINGS: Final = {
    "Re:": re.compile(
        r"(?:re|aw|sv|antw|odp|res|回复|答复)(?:\[\d+\])?\s?[:\uff1a]", re.IGNORECASE
    ),
    "Fwd:": re.compile(r"(?:fwd?|wg|tr|rv|enc|转发)\s?[:\uff1a]", re.IGNORECASE),
}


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
    identity: ReplyIdentity,
) -> None:
    """Add the recipients, the subject, the references and the quotation of a reply."""
    if reply.quote:
        shown = await mail.get_display_message(account_id, reply.message_id)
        await asyncio.to_thread(_add_quotation, outline, shown)
        original = shown.message
    else:
        original = await mail.get_message(account_id, reply.message_id, view=MessageView.ENVELOPE)
    envelope = original.derived.envelope
    if original.derived.truncated:
        # The flag does not tell which field was cut.
        names = [] if outline.addresses["To"] else ["from", "reply-to"]
        if reply.to_all:
            names += ["to", "cc"]
        elif names and reply_recipients.is_follow_up(envelope, identity):
            names = ["to"]
        raw = await mail.fetch_body(account_id, reply.message_id, length=HEADER_MAX_BYTES)
        await asyncio.to_thread(reply_recipients.check_not_truncated, envelope, raw, names)
    _add_recipients(outline, envelope, identity, to_all=reply.to_all)
    outline.other_fields.append(
        header.format_field("In-Reply-To", f"<{choose_parent_id(original)}>")
    )
    _link_to_original(outline, original.derived, "Re:")


def keep_thread(outline: MessageOutline, draft: Derived) -> None:
    """Add the In-Reply-To and References fields of the draft that a message replaces."""
    parents = [
        f"<{each}>" for each in draft.envelope.in_reply_to if header.MESSAGE_ID.fullmatch(each)
    ]
    if parents:
        outline.other_fields.append(header.format_field("In-Reply-To", " ".join(parents)))
    outline.other_fields.append(header.format_references(draft.references))


def _link_to_original(outline: MessageOutline, original: Derived, prefix: str) -> None:
    envelope = original.envelope
    # Sent mail can name its own ID in References.
    ancestors = [
        each
        for each in original.references or envelope.in_reply_to
        if each != envelope.message_id and not is_stand_in(each)
    ]
    outline.other_fields.append(header.format_references([*ancestors, envelope.message_id]))
    if not outline.subject:
        has_prefix = _PREFIX_SPELLINGS[prefix].match(envelope.subject)
        outline.subject = envelope.subject if has_prefix else f"{prefix} {envelope.subject}"


def _add_recipients(
    outline: MessageOutline, original: Envelope, identity: ReplyIdentity, *, to_all: bool
) -> None:
    addresses = outline.addresses
    if not addresses["To"]:
        addresses["To"] = reply_recipients.choose_to(original, identity)
    if to_all:
        present = [*addresses["To"], *addresses["Cc"], *addresses["Bcc"]]
        addresses["Cc"] += reply_recipients.choose_cc(original, identity, present)


def _add_quotation(outline: MessageOutline, shown: GetDisplayMessageResponse) -> None:
    derived = shown.message.derived
    attribution = f"{_describe_field(derived, 'from')} wrote:"
    if derived.envelope.date:
        attribution = f"On {derived.envelope.date}, {attribution}"
    if outline.text or not outline.html:
        text = _join_text(shown.text_body)
        lines = (f"> {line}".rstrip() for line in text.splitlines())
        outline.text = "\n".join([outline.text.rstrip("\n"), "", attribution, *lines])
    if outline.html:
        quoted = "\n".join(
            sanitize_html(each.text) if each.media_type == "text/html" else _escape_text(each.text)
            for each in shown.html_body
        )
        quotation = f'{_escape_text(attribution)}<blockquote type="cite">{quoted}</blockquote>'
        outline.html = append_to_body(outline.html, quotation)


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
    references = await asyncio.to_thread(_find_references, shown.html_body)
    media = [each for each in body_parts if not each.media_type.startswith("text/")]
    parts = {each.part_id: each for each in (*media, *shown.attachments)}
    stored = StoredParts(mail, account_id, forward.message_id)
    for part in parts.values():
        file = await stored.load(part, outline.files)
        # A mail client would hide an inline file that the HTML does not use.
        content_id = file.content_id if references.has_content_id(file.content_id) else ""
        location = references.find_url(part.location)
        outline.files.append(replace(file, content_id=content_id, location=location))


def _find_references(html_body: Iterable[DisplayPart]) -> HtmlReferences:
    references = HtmlReferences()
    for part in html_body:
        if part.media_type == "text/html":
            references.add_document(part.text, part.location)
    return references


def _add_forwarded_text(outline: MessageOutline, shown: GetDisplayMessageResponse) -> None:
    lines = ["-------- Forwarded message --------"]
    for name in ("From", "Date", "Subject", "To", "Cc"):
        if value := _describe_field(shown.message.derived, name.lower()):
            lines.append(f"{name}: {value}")  # noqa: PERF401 (A comprehension is harder to read.)
    introduction = "\n".join(lines)
    comment = outline.text or convert_to_lines(outline.html)
    if outline.html or any(each.media_type == "text/html" for each in shown.html_body):
        pieces = [_escape_text(introduction)]
        pieces += [
            each.text if each.media_type == "text/html" else _escape_text(each.text)
            for each in shown.html_body
        ]
        forwarded = "".join(f"<br>\n{remove_end_tags(each)}" for each in pieces)
        outline.html = append_to_body(outline.html or _escape_text(comment), forwarded)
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
