"""The searchable text of a message: its header fields and what is read of its body, folded.

For any bytes whatsoever: never fails, takes time in proportion to the size, and is bounded by it.
Runs in another thread, so what is slow is done in pieces: others get their turn in between.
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

# Of one message, from its beginning: long mails are long by what is attached.
MESSAGE_MAX_BYTES = 4 * 1024 * 1024
TEXT_MAX_CHARS = 1024 * 1024  # of that, decoded: about 100 ms of a thread where it is not ASCII
# Parsed again: what lies deeper than the levels of a structure, and messages encoded as a whole.
PARSED_AGAIN_MAX_BYTES = 4 * 1024 * 1024

# Of an attached message, as mail programs show it above its text.
_SHOWN = ("from", "to", "cc", "date", "subject")

_FLOWED = re.compile(r" \r?\n(?:>+ ?| )?")  # RFC 3676: a line that goes on, and how the next begins
# Marks of quoting between two lines of Chinese or Japanese, which end within words.
_QUOTE_IN_CJK = re.compile(r"\n>[> ]{0,20}(?=[\u2e80-\u9fff])")


@dataclass(frozen=True, slots=True)
class SearchableText:
    """The decoded and folded text of a message.

    `fields` holds the lower-case name and the value of each header field.
    """

    fields: Sequence[tuple[str, str]]
    body: str


class _Part(NamedTuple):
    raw: bytes  # what its places count in
    part: MimePart
    attached: bool = False  # a message within one

    def header(self) -> bytes:
        return self.raw[self.part.header_offset_bytes :][: self.part.header_size_bytes]

    def body(self) -> bytes:
        return self.raw[self.part.body_offset_bytes :][: self.part.body_size_bytes]

    def content(self) -> bytes:
        return transfer.decoded(self.body(), self.part.encoding)


def text_of(raw: bytes) -> SearchableText:
    """As conditions compare it."""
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
    """The message and all within, in their order."""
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
    """What is in a part that the structure has nothing of."""
    if _holds_message(found.part):
        raw = found.content()
        return [_Part(raw, parse_parts(raw).root, attached=True)]
    raw = found.header() + found.body()
    return [_Part(raw, each) for each in parse_parts(raw).root.parts]


def _holds_message(part: MimePart) -> bool:
    return part.type == "message" and part.subtype in ("rfc822", "global", "news")


def _charset(part: MimePart) -> str:
    """The first that is named."""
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
    """What is read of a part itself, without those in it."""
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
