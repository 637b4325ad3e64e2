"""Extracts the searchable text of a message: its header fields and the text of its body.

Extraction accepts any bytes, and its time and output are linear in their size. It runs in a worker
thread, so slow operations are done in pieces that release the GIL in between.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from mailraft.mime import charsets, html_text, transfer
from mailraft.mime.encoded_words import decoded
from mailraft.mime.fields import BYTE_ORDER_MARK, FIELDS_MAX
from mailraft.mime.folding import folded_pieces
from mailraft.mime.parts import MimePart, parse_parts

# Only the beginning of a message is searched. Large messages are mostly attachments.
MESSAGE_MAX_BYTES = 4 * 1024 * 1024
TEXT_MAX_CHARS = 1024 * 1024  # The limit for the decoded body text.
# This limits the reparsing of parts beyond the maximum nesting depth, and of attached messages that
# have a transfer encoding.
PARSED_AGAIN_MAX_BYTES = 4 * 1024 * 1024

# These fields of an attached message count as body text, because mail clients display them.
_SHOWN = ("from", "to", "cc", "date", "subject")

# A soft line break and the next line's prefix (RFC 3676).
_FLOWED = re.compile(r" \r?\n(?:>+ ?| )?")
# Chinese and Japanese lines wrap within words, so quote markers between two lines are removed.
_QUOTE_IN_CJK = re.compile(r"\n>[> ]{0,20}(?=[\u2e80-\u9fff])")


@dataclass(frozen=True, slots=True)
class SearchableText:
    """The decoded and folded text of a message.

    `fields` holds the lower-case name and the value of each header field.
    """

    fields: Sequence[tuple[str, str]]
    body: str


class _Part(NamedTuple):
    raw: bytes  # The bytes to which the offsets of the part refer.
    part: MimePart
    attached: bool = False  # True for a message that is attached to another.

    def header(self) -> bytes:
        return self.raw[self.part.header_offset_bytes :][: self.part.header_size_bytes]

    def body(self) -> bytes:
        return self.raw[self.part.body_offset_bytes :][: self.part.body_size_bytes]

    def content(self) -> bytes:
        return transfer.decoded(self.body(), self.part.encoding)


def text_of(raw: bytes) -> SearchableText:
    """Return the header fields and body text of a message, decoded and folded for searching."""
    raw = raw[:MESSAGE_MAX_BYTES]
    parts = list(_parts(raw))
    fields = [(name, _folded(value)) for name, value in _fields(parts[0])]
    fields += [("", _folded(name)) for each in parts if (name := _file_name(each.part))]
    # TEXT includes the fields of MIME parts (RFC 9051 section 6.4.4). Without a name, they cannot
    # match a search for one field of the message.
    part_fields = (value for each in parts[1:] for _, value in _fields(each))
    fields += [("", _folded(value)) for value in islice(part_fields, FIELDS_MAX)]
    return SearchableText(fields[:FIELDS_MAX], _folded("".join(_up_to_limit(parts))))


def _folded(text: str) -> str:
    return "".join(folded_pieces(text)).strip(" ")


def _up_to_limit(parts: list[_Part]) -> Iterator[str]:
    left_chars = TEXT_MAX_CHARS
    for each in parts:
        text = _text(each)
        yield text[:left_chars]
        yield "\n"
        left_chars -= len(text)
        if left_chars <= 0:
            return


def _parts(raw: bytes) -> Iterator[_Part]:
    """Yield a message and all its nested parts, depth first."""
    left_bytes = PARSED_AGAIN_MAX_BYTES
    waiting = [_Part(raw, parse_parts(raw).root)]
    while waiting:
        found = waiting.pop()
        yield found
        part, holds_message = found.part, _holds_message(found.part)
        within = [_Part(found.raw, each, holds_message) for each in part.parts]
        if not within and (holds_message or part.type == "multipart"):
            left_bytes -= part.body_size_bytes
            within = _parsed_again(found) if left_bytes >= 0 else []
        waiting += reversed(within)


def _parsed_again(found: _Part) -> list[_Part]:
    """Parse the children of a part that the first pass left unparsed.

    This happens if the part is nested too deeply or is an attached message with a transfer
    encoding.
    """
    if _holds_message(found.part):
        raw = found.content()
        return [_Part(raw, parse_parts(raw).root, attached=True)]
    raw = found.header() + found.body()
    return [_Part(raw, each) for each in parse_parts(raw).root.parts]


def _holds_message(part: MimePart) -> bool:
    return part.type == "message" and part.subtype in ("rfc822", "global", "news")


def _charset(part: MimePart) -> str:
    """Return the first charset that a part or one of its descendants declares, or an empty
    string.
    """
    own = part.parameters.get("charset", "")
    return own or next(filter(None, map(_charset, part.parts)), "")


def _fields(message: _Part) -> Iterator[tuple[str, str]]:
    header = message.header().removeprefix(BYTE_ORDER_MARK)
    try:
        text = header.decode()
    except UnicodeDecodeError:
        text = charsets.guessed(header, _charset(message.part))
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    text = text.replace("\n ", " ").replace("\n\t", " ")
    for line in text.split("\n", FIELDS_MAX)[:FIELDS_MAX]:
        name, colon, value = line.partition(":")
        name = name.rstrip().lower()
        if colon and " " not in name:
            yield name, decoded(value)


def _file_name(part: MimePart) -> str:
    names = part.parameters | part.disposition_parameters
    return names.get("filename") or names.get("name", "")


def _text(found: _Part) -> str:
    """Return the readable text of one MIME part, excluding the text of its children."""
    part, text = found.part, ""
    if found.attached:
        text = "".join(f"{value}\n" for name, value in _fields(found) if name in _SHOWN)
    if part.type != "text" and (part.type != "message" or _holds_message(part)):
        return text
    content = found.content()
    parameters = part.parameters
    charset = parameters.get("charset", "")
    if part.subtype in ("html", "enriched"):
        source = charsets.guessed(content, charset or charsets.of_html(content))
        links: list[str] = []
        text += html_text.text_of(source, links)
        # The targets of links follow the text, so that they do not interrupt a phrase.
        return "\n".join([text, *dict.fromkeys(links)])
    body = charsets.guessed(content, charset)
    if parameters.get("format", "").lower() == "flowed":
        body = _FLOWED.sub("" if parameters.get("delsp", "").lower() == "yes" else " ", body)
    return text + (body if body.isascii() else _QUOTE_IN_CJK.sub("\n", body))
