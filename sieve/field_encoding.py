"""Turns the arguments of `addheader` into exactly one header field (RFC 5293 section 4)."""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import groupby
from typing import Final

from mailraft.mime.compose.header import ComposeError
from mailraft.mime.compose.structured import format_custom_field, is_structured
from mailraft.mime.encoded_words import encode_all_as_words, is_plain_ascii

_LINE_CHARS: Final = 76  # The limit for a line with an encoded word (RFC 2047 section 2).
_LINE_MAX_CHARS: Final = 998  # RFC 5322 section 2.1.1

_LINE_BREAK = re.compile(r"[\r\n]+")
# A quoted string is one word, because encoding only one of its quotes would change the syntax.
_WORD = re.compile(r'((?:"[^"]*"|[^ ])+)([ \t]*)')
_FOLDING_POINT = re.compile(r"(?= [^ \t])")


def encode_field(name: str, value: str) -> list[bytes]:
    """Return the ASCII lines of a field, without their endings. `name` must be a valid name.

    Line breaks in the value become spaces, so no value can start another field or end the header.
    Only the words that need it are encoded, so the addresses in a field remain readable.
    """
    text = " ".join(filter(None, (line.strip(" \t") for line in _LINE_BREAK.split(value))))
    if is_structured(name) and _needs_encoding(text):
        with suppress(ComposeError):  # A value that breaks the syntax must not fail the script.
            return format_custom_field(name, text).splitlines()
    lines = _fold(name, _encode_selected_words(text))
    if any(len(line) > _LINE_MAX_CHARS for line in lines):
        lines = _fold(name, encode_all_as_words(text))  # Encoded words can be split anywhere.
    return [line.encode("ascii") for line in lines]


def _encode_selected_words(text: str) -> str:
    pieces = []
    for needs_encoding, words in groupby(_WORD.finditer(text), lambda w: _needs_encoding(w[1])):
        run = "".join(word[0] for word in words)
        stripped = run.rstrip(" \t")
        pieces.append(
            encode_all_as_words(stripped) + run[len(stripped) :] if needs_encoding else run
        )
    return "".join(pieces)


def _needs_encoding(word: str) -> bool:
    # Text that resembles an encoded word would otherwise be decoded by the reader.
    return not is_plain_ascii(word) or "=?" in word or "?=" in word


def _fold(name: str, text: str) -> list[str]:
    lines = [f"{name}:"]
    for piece in filter(None, _FOLDING_POINT.split(f" {text}")):
        # Some readers mishandle an empty first line, so only an encoded word may cause one.
        may_fold = lines != [f"{name}:"] or piece.startswith(" =?")
        if may_fold and len(lines[-1]) + len(piece) > _LINE_CHARS:
            lines.append("")
        lines[-1] += piece
    return lines
