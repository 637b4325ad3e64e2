"""Builds BODYSTRUCTURE and BODY from the store's MIME structure, if no IMAP summary has them."""

from __future__ import annotations

from mailraft.gateway.mailboxes.content import MessageContent
from mailraft.mime.imap.envelope import format_envelope_paced
from mailraft.mime.imap.structure import format_part, is_described_as_message
from mailraft.mime.parts import MimePart
from mailraft.v1 import blob_pb2


async def format_body_structure(
    content: MessageContent, extended: bool, rev2: bool = False
) -> bytes:
    """Format the BODYSTRUCTURE of a message if `extended` is set, and otherwise its BODY.

    With `rev2`, message/global is described like message/rfc822, which IMAP4rev1 clients cannot
    parse.
    """
    return await _format_part(content, await content.read_structure(), extended, rev2)


async def _format_part(
    content: MessageContent, record: blob_pb2.BodyPart, extended: bool, rev2: bool
) -> bytes:
    await content.checkpoint()
    part, nested = _read_fields(record), b""
    if part.type == "multipart":
        nested = b"".join(
            [await _format_part(content, each, extended, rev2) for each in record.parts]
        )
    elif record.parts and is_described_as_message(part, rev2):
        inner = record.parts[0]
        header = await content.read_part_header(inner)
        envelope = await format_envelope_paced(header, content.checkpoint)
        nested = b"%b %b" % (envelope, await _format_part(content, inner, extended, rev2))
        part.body_lines = part.body_lines or await _count_lines(content, record)
    return format_part(part, record.body_size_bytes, nested, extended=extended, rev2=rev2)


def _read_fields(record: blob_pb2.BodyPart) -> MimePart:
    return MimePart(
        type=record.type,
        subtype=record.subtype,
        parameters={each.name: each.value for each in record.parameters},
        encoding=record.encoding,
        disposition=record.disposition,
        disposition_parameters={each.name: each.value for each in record.disposition_parameters},
        content_id=record.content_id,
        description=record.description,
        languages=list(record.languages),
        location=record.location,
        md5=record.md5,
        body_lines=record.body_lines,
    )


async def _count_lines(content: MessageContent, part: blob_pb2.BodyPart) -> int:
    """Count the lines of message/global, which nodes before 0.5.0 do not report."""
    lines, last_byte = 0, b"\n"
    async for chunk in content.iter_chunks(part.body_offset_bytes, part.body_size_bytes):
        lines, last_byte = lines + chunk.count(b"\n"), chunk[-1:] or last_byte
    return lines + (last_byte != b"\n")
