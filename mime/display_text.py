"""Converts a text part to the text that a reader sees (EmailBodyValue, RFC 8621 section 4.1.4)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from mailraft.mime import charsets

# In UTF-32, a CRLF takes eight bytes, and it becomes one byte of text.
_SOURCE_BYTES_PER_BYTE = 8
# This covers a character that is cut, and the meta tag in which HTML declares its charset.
_MARGIN_BYTES = 4096
# A ">" in a quoted attribute value does not end its tag.
_TAG_TOKEN = re.compile(r""">|=\s*+(?:"[^"]*+"?|'[^']*+'?)""")


class DisplayText(NamedTuple):
    text: str
    is_truncated: bool
    has_problem: bool  # True if the charset is unknown or does not match the bytes.


def count_source_bytes(max_bytes: int, charset: str) -> int:
    """Return how many bytes of a part are needed for `max_bytes` of text in UTF-8."""
    is_wide = charsets.find_codec(charset).startswith(("utf-16", "utf-32", "utf-7", "iso2022"))
    return max_bytes * (_SOURCE_BYTES_PER_BYTE if is_wide else 2) + _MARGIN_BYTES


def decode_for_display(
    content: bytes, charset: str, *, is_html: bool, is_complete: bool
) -> DisplayText:
    """Decode a text part, or its beginning, whose transfer encoding has been removed.

    `charset` is the part's charset parameter, which may be empty or wrong.
    """
    if is_html and not charset:
        charset = charsets.find_html_charset(content)
        # A declaration that could be read as ASCII is not in one of these encodings.
        if charsets.find_codec(charset).startswith(("utf-16", "utf-32")):
            charset = ""
    codec = charsets.find_codec(charset or "utf-8")
    has_problem = not codec
    try:
        text = charsets.decode(content, codec or "utf-8", "strict")
    except UnicodeDecodeError as error:
        if not is_complete and error.end == len(content):
            content = content[: error.start]
        else:
            has_problem = True
        text = charsets.decode_with_guess(content, charset, in_steps=True)
    return DisplayText(
        text.removeprefix("\ufeff").replace("\r\n", "\n"), not is_complete, has_problem
    )


def unwrap_text(text: str, parameters: Mapping[str, str]) -> str:
    """Return the text of a text/plain part with these parameters, without its soft line breaks."""
    if parameters.get("format", "").lower() != "flowed":
        return text
    return _join_flowed_lines(text, deletes_space=parameters.get("delsp", "").lower() == "yes")


def _join_flowed_lines(text: str, *, deletes_space: bool) -> str:
    """Return text in format=flowed with one line for each paragraph (RFC 3676 section 4)."""
    pieces = []
    open_depth = None  # This is the quote depth of a paragraph that continues.
    for line in text.removesuffix("\n").split("\n"):
        unquoted = line.lstrip(">")
        depth = len(line) - len(unquoted)
        content = unquoted.removeprefix(" ")
        is_separator = content == "-- "
        if depth != open_depth or is_separator:
            pieces.append("\n")
            if depth:
                pieces.append(line.removesuffix(content))
        is_flowed = content.endswith(" ") and not is_separator
        pieces.append(content[:-1] if is_flowed and deletes_space else content)
        open_depth = depth if is_flowed else None
    if text.endswith("\n"):
        pieces.append("\n")
    return "".join(pieces[1:])


def truncate_text(value: DisplayText, max_bytes: int, *, is_html: bool) -> DisplayText:
    """Limit a text to `max_bytes` in UTF-8, without splitting a character or an HTML tag."""
    encoded = value.text[: max_bytes + 1].encode()
    if len(encoded) <= max_bytes and not value.is_truncated:
        return value
    text = encoded[:max_bytes].decode("utf-8", "ignore")
    return value._replace(text=_remove_open_tag(text) if is_html else text, is_truncated=True)


def _remove_open_tag(html: str) -> str:
    start = html.rfind("<")
    if start < 0 or any(token[0] == ">" for token in _TAG_TOKEN.finditer(html, start)):
        return html
    return html[:start]
