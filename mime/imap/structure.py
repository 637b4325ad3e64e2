"""Formats BODYSTRUCTURE and BODY from the MIME parts of a message (RFC 9051 section 7.5.2)."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from urllib.parse import quote

from mailraft.mime.encoded_words import encode_words, is_plain_ascii
from mailraft.mime.imap.strings import NIL, format_list, format_string
from mailraft.mime.parts import MimePart

_EMPTY = b'("text" "plain" ("charset" "us-ascii") NIL NIL "7bit" 0 0'
_CACHED_MAX_CHARS = 20


def is_described_as_message(part: MimePart, rev2: bool) -> bool:
    """Return whether the description of a part includes that of the message in it.

    IMAP4rev1 clients cannot parse such a description of message/global.
    """
    return part.type == "message" and (
        part.subtype == "rfc822" or (rev2 and part.subtype == "global")
    )


def format_part(
    part: MimePart, size_bytes: int, nested: bytes, *, extended: bool, rev2: bool
) -> bytes:
    """Format one part as in BODYSTRUCTURE if `extended` is set, and otherwise as in BODY.

    `size_bytes` is the size of its body with CRLF line endings. `nested` holds the formatted parts
    of a multipart, or the envelope and the structure of an attached message, separated by a space.
    """
    if part.type == "multipart":
        # The grammar requires at least one part, even if the boundary never occurs.
        items = [nested or _EMPTY + (b" NIL NIL NIL NIL)" if extended else b")")]
        items.append(_format_text(part.subtype))
        if extended:
            items += _format_parameters(part.parameters), _format_extension(part)
        return format_list(items)
    kind, parameters = (part.type, part.subtype), part.parameters
    if not nested and is_described_as_message(part, rev2):
        kind = "application", "octet-stream"  # The grammar needs its parts, which were not parsed.
    if part.type == "text" and "charset" not in parameters:
        parameters = parameters | {"charset": "us-ascii"}
    items = [
        *map(_format_text, kind),
        _format_parameters(parameters),
        _format_text(f"<{part.content_id}>") if part.content_id else NIL,
        _format_text(encode_words(part.description)) if part.description else NIL,
        _format_text(part.encoding),
        b"%d" % size_bytes,
    ]
    if nested:
        items.append(nested)
    if nested or part.type == "text":
        items.append(b"%d" % part.body_lines)
    if extended:
        items += _format_text(part.md5) if part.md5 else NIL, _format_extension(part)
    return format_list(items)


def _format_extension(part: MimePart) -> bytes:
    """Format the disposition, language and location extension data of a MIME part."""
    disposition = NIL
    if part.disposition:
        disposition = format_list(
            [_format_text(part.disposition), _format_parameters(part.disposition_parameters)]
        )
    languages = format_list(map(_format_text, part.languages)) if part.languages else NIL
    location = _format_text(part.location) if part.location else NIL
    return b"%b %b %b" % (disposition, languages, location)


def _format_parameters(parameters: Mapping[str, str]) -> bytes:
    """Format parameters, and encode each value that is not ASCII as in RFC 2231.

    The parser decodes parameters, but clients expect them as they appear in a header.
    """
    texts: list[str] = []
    for name, value in parameters.items():
        if is_plain_ascii(value):
            texts += name, value
        else:
            texts += f"{name}*", f"utf-8''{quote(value, safe='')}"
    return format_list(map(_format_text, texts)) if texts else NIL


def _format_text(text: str) -> bytes:
    if len(text) <= _CACHED_MAX_CHARS:
        return _format_short_text(text)
    return format_string(text.encode("utf-8", "replace"))


@functools.lru_cache(maxsize=256)  # Most values are the same few types, charsets and encodings.
def _format_short_text(text: str) -> bytes:
    return format_string(text.encode("utf-8", "replace"))
