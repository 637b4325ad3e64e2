"""Encodes the values of the structured fields that a caller can add to a message as text.

Programs read the URLs, identifiers and addresses in these fields without decoding them. Only a
phrase or a comment may therefore become encoded words (RFC 2047 section 5).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import quote

from mailraft.mime.addresses import unescape
from mailraft.mime.compose.header import (
    ComposeError,
    format_field,
    format_phrase,
    format_text_field,
    has_long_line,
    needs_encoding,
    remove_controls,
)
from mailraft.mime.encoded_words import decode_words, encode_all_as_words, is_plain_ascii

# An element is a comment, text in angle brackets, a separator, or the text between them.
_ELEMENT = re.compile(
    r'\((?:[^()\\]|\\.)*+\)|<[^<>]*+>|[,:;]|(?:"(?:[^"\\]|\\.)*+"|[^"(<,:;])++|.+', re.DOTALL
)
_QUOTED = re.compile(r'"((?:[^"\\]|\\.)*+)"')
_NOT_ASCII = re.compile(r"[^\x00-\x7f]+")

# An encoder receives an element that is not a comment, and the element that follows it.
_Encoder = Callable[[str, str], str]


def _encode_url(element: str, _following: str) -> str:
    """Convert an IRI to a URI (RFC 3987 section 3.1)."""
    return _keep_literal(_NOT_ASCII.sub(lambda match: quote(match[0]), element))


def _encode_name(element: str, following: str) -> str:
    """Encode the name of a list, a person or a group, but not the address that follows it."""
    name = element.strip()
    is_phrase = following.startswith(("<", ":")) and not name.startswith("<")
    if not is_phrase or not needs_encoding(name):
        return _keep_literal(element)
    unquoted = _QUOTED.sub(lambda match: unescape(match[1]), name)
    return f" {format_phrase(unquoted)} "


def _keep_literal(element: str, _following: str = "") -> str:
    # A lenient reader would decode an encoded word even here, and could obtain a line break.
    if not is_plain_ascii(element) or decode_words(element) != element:
        problem = f"has {element.strip()[:100]!r} where only ASCII without encoded words is allowed"
        raise ComposeError("value", problem)
    return element


_URL_FIELDS: Final = (
    *("list-archive", "list-help", "list-owner", "list-post", "list-subscribe"),
    *("list-unsubscribe", "archived-at"),
)
_NAME_FIELDS: Final = (
    *("list-id", "author", "disposition-notification-to", "errors-to", "mail-followup-to"),
    *("mail-reply-to", "return-receipt-to"),
)
_LITERAL_FIELDS: Final = (
    *("in-reply-to", "references", "supersedes", "auto-submitted", "content-language", "expires"),
    *("feedback-id", "list-unsubscribe-post", "autocrypt", "dkim-signature"),
)
_ENCODERS: Final[Mapping[str, _Encoder]] = {
    **dict.fromkeys(_URL_FIELDS, _encode_url),
    **dict.fromkeys(_NAME_FIELDS, _encode_name),
    **dict.fromkeys(_LITERAL_FIELDS, _keep_literal),
}


def is_structured(name: str) -> bool:
    """Return whether `format_custom_field` knows the syntax of a field."""
    return name.lower() in _ENCODERS


def format_custom_field(name: str, text: str) -> bytes:
    """Return any field for a value in plain Unicode.

    Raises ComposeError if the syntax of the field cannot represent the value.
    """
    if not is_structured(name):
        return format_text_field(name, text)
    value = remove_controls(text)
    if needs_encoding(value):
        value = _encode_elements(value, _ENCODERS[name.lower()])
    field = format_field(name, value)
    if has_long_line(field):
        raise ComposeError("value", "has a URL or another word that is too long for a line")
    return field


def _encode_elements(value: str, encode: _Encoder) -> str:
    encoded = []
    following = ""
    for element in reversed(_ELEMENT.findall(value)):
        if element.startswith("(") and element.endswith(")"):
            encoded.append(_encode_comment(element))
            continue
        encoded.append(encode(element, following))
        following = element.strip() or following
    return "".join(reversed(encoded))


def _encode_comment(comment: str) -> str:
    if not needs_encoding(comment):
        return comment
    return f"({encode_all_as_words(unescape(comment[1:-1]))})"
