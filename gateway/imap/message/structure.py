"""Formats BODYSTRUCTURE and BODY from the store's MIME structure (RFC 9051 section 7.5.2)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from urllib.parse import quote

from mailraft.gateway.imap.grammar.output import NIL, format_list, format_nstring, format_string
from mailraft.gateway.imap.message.envelope import format_envelope_paced
from mailraft.gateway.mailboxes.content import MessageContent
from mailraft.mime.encoded_words import encode_words, is_plain_ascii
from mailraft.v1 import blob_pb2

_MESSAGE, _GLOBAL = ("message", "rfc822"), ("message", "global")
_EMPTY = b'("text" "plain" ("charset" "us-ascii") NIL NIL "7bit" 0 0'


async def format_body_structure(
    content: MessageContent, extended: bool, rev2: bool = False
) -> bytes:
    """Format the BODYSTRUCTURE of a message if `extended` is set, and otherwise its BODY.

    With `rev2`, message/global is described like message/rfc822, which IMAP4rev1 clients cannot
    parse.
    """
    return await _format_part(content, await content.read_structure(), extended, rev2)


async def _format_part(
    content: MessageContent, part: blob_pb2.BodyPart, extended: bool, rev2: bool
) -> bytes:
    await content.checkpoint()
    if part.type == "multipart":
        parts = [await _format_part(content, each, extended, rev2) for each in part.parts]
        # The grammar requires at least one part, even if the boundary never occurs.
        inside = b"".join(parts) or _EMPTY + (b" NIL NIL NIL NIL)" if extended else b")")
        items = [inside, _format_string(part.subtype)]
        if extended:
            items += [_format_parameters(part.parameters), *_format_extension(part)]
        return format_list(items)
    kind = part.type, part.subtype
    is_message = kind == _MESSAGE or (rev2 and kind == _GLOBAL)
    if is_message and not part.parts:  # The grammar needs its parts, which were not parsed.
        kind, is_message = ("application", "octet-stream"), False
    items = [
        *map(_format_string, kind),
        _format_parameters([*part.parameters, *_get_default_parameters(part)]),
        format_nstring(f"<{part.content_id}>".encode() if part.content_id else b""),
        _format_nstring(encode_words(part.description)),
        _format_string(part.encoding),
        b"%d" % part.body_size_bytes,
    ]
    if is_message:
        inner = part.parts[0]
        header = await content.read_part_header(inner)
        items.append(await format_envelope_paced(header, content.checkpoint))
        items.append(await _format_part(content, inner, extended, rev2))
        items.append(b"%d" % (part.body_lines or await _count_lines(content, part)))
    elif part.type == "text":
        items.append(b"%d" % part.body_lines)
    if extended:
        items += [_format_nstring(part.md5), *_format_extension(part)]
    return format_list(items)


async def _count_lines(content: MessageContent, part: blob_pb2.BodyPart) -> int:
    """Count the lines of message/global, which nodes before 0.5.0 do not report."""
    lines, last_byte = 0, b"\n"
    async for chunk in content.iter_chunks(part.body_offset_bytes, part.body_size_bytes):
        lines, last_byte = lines + chunk.count(b"\n"), chunk[-1:] or last_byte
    return lines + (last_byte != b"\n")


def _get_default_parameters(part: blob_pb2.BodyPart) -> Sequence[blob_pb2.Parameter]:
    if part.type != "text" or any(each.name == "charset" for each in part.parameters):
        return ()
    return (blob_pb2.Parameter(name="charset", value="us-ascii"),)


def _format_extension(part: blob_pb2.BodyPart) -> list[bytes]:
    """Format the disposition, language and location extension data of a MIME part."""
    disposition = NIL
    if part.disposition:
        disposition = format_list(
            [_format_string(part.disposition), _format_parameters(part.disposition_parameters)]
        )
    languages = (
        format_list(_format_string(each) for each in part.languages) if part.languages else NIL
    )
    return [disposition, languages, _format_nstring(part.location)]


def _format_parameters(parameters: Iterable[blob_pb2.Parameter]) -> bytes:
    items = [_format_string(text) for each in parameters for text in _encode_parameter(each)]
    return format_list(items) if items else NIL


def _encode_parameter(parameter: blob_pb2.Parameter) -> tuple[str, str]:
    """Return a parameter's name and value, encoded as in RFC 2231 if the value is not ASCII.

    The store decodes parameters, but clients expect them as they appear in a header.
    """
    if is_plain_ascii(parameter.value):
        return parameter.name, parameter.value
    return f"{parameter.name}*", f"utf-8''{quote(parameter.value, safe='')}"


def _format_string(value: str) -> bytes:
    return format_string(value.encode("utf-8", "replace"))


def _format_nstring(value: str) -> bytes:
    return _format_string(value) if value else NIL
