"""Extracts the searchable text of a message: its header fields and the text of its body.

Extraction accepts any bytes, and its time and output are linear in their size. It runs in a worker
thread, so slow operations are done in pieces that release the GIL in between.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, repeat
from typing import NamedTuple

from mailraft.mime import charsets, html_text, signed, transfer
from mailraft.mime.encoded_words import decode_words
from mailraft.mime.fields import BYTE_ORDER_MARK, FIELDS_MAX
from mailraft.mime.folding import FOLDED_MAX_CHARS, fold_and_strip
from mailraft.mime.parts import MimePart, parse_parts

# Increase this whenever extract_searchable_text returns a different text for any message, including
# through a change of the MIME parser or of folding. Nodes then rebuild their search index.
# That reads all of cold storage, so a change that only adds text to rare messages leaves the
# rebuild to the operator, with a note in CHANGELOG.md.
TEXT_VERSION = 1

# Only the beginning of a message is searched. Large messages are mostly attachments.
MESSAGE_MAX_BYTES = 4 * 1024 * 1024
TEXT_MAX_CHARS = 1024 * 1024  # The limit for the decoded body text.
# This limits the reparsing of parts beyond the maximum nesting depth, and of attached messages that
# have a transfer encoding.
REPARSED_MAX_BYTES = 4 * 1024 * 1024

# These fields of an attached message count as body text, because mail clients display them.
_DISPLAYED_FIELDS = ("from", "to", "cc", "date", "subject")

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


class _LocatedPart(NamedTuple):
    raw: bytes  # The bytes to which the offsets of the part refer.
    part: MimePart
    attached: bool = False  # True for a message that is attached to another.
    is_repetition: bool = False  # True within each alternative but the first.

    def read_header(self) -> bytes:
        return self.raw[self.part.header_offset_bytes : self.part.body_offset_bytes]

    def read_body(self) -> bytes:
        start = self.part.body_offset_bytes
        return self.raw[start : start + self.part.body_size_bytes]

    def decode_body(self) -> bytes:
        return transfer.decode_body(self.read_body(), self.part.encoding)


def extract_searchable_text(raw: bytes, root: MimePart | None = None) -> SearchableText:
    """Return the header fields and body text of a message, decoded and folded for searching.

    A caller that has already parsed the first MESSAGE_MAX_BYTES passes the result as `root`.
    """
    parts = list(_walk_parts(raw[:MESSAGE_MAX_BYTES], root))
    fields = _fold_fields(parts[0])
    fields += [("", fold_and_strip(name)) for each in parts if (name := _find_file_name(each.part))]
    # TEXT includes the fields of MIME parts (RFC 9051 section 6.4.4). Without a name, they cannot
    # match a search for one field of the message.
    part_fields = (("", value) for each in parts[1:] for _, value in _fold_fields(each))
    fields += islice(part_fields, FIELDS_MAX)
    return SearchableText(fields[:FIELDS_MAX], fold_and_strip("".join(_iter_body_text(parts))))


def extract_body_text(raw: bytes) -> str:
    """Return the body text that extract_searchable_text returns, but without folding it."""
    return "".join(_iter_body_text(list(_walk_parts(raw[:MESSAGE_MAX_BYTES]))))


def iter_body_versions(raw: bytes) -> Iterator[str]:
    """Yield the body text with only the first of its alternatives, then the others, then all."""
    parts = list(_walk_parts(raw[:MESSAGE_MAX_BYTES]))
    if repetitions := [each for each in parts if each.is_repetition]:
        yield "".join(_iter_body_text([each for each in parts if not each.is_repetition]))
        yield "".join(_iter_body_text(repetitions))
    yield "".join(_iter_body_text(parts))


def extract_header_text(header: bytes, charset: str) -> SearchableText:
    """Return the named fields that extract_searchable_text returns, from the header alone.

    `charset` is the result of `find_header_charset` for the whole message.
    """
    return SearchableText(_fold_fields(_LocatedPart(header, parse_parts(header).root), charset), "")


def find_header_charset(raw: bytes) -> str:
    """Return the charset with which a search decodes a message's header if it is not UTF-8."""
    return _find_charset(parse_parts(raw[:MESSAGE_MAX_BYTES]).root)


def _iter_body_text(parts: list[_LocatedPart]) -> Iterator[str]:
    remaining_chars = TEXT_MAX_CHARS
    for each in parts:
        text = _extract_part_text(each)
        yield text[:remaining_chars]
        yield "\n"
        remaining_chars -= len(text)
        if remaining_chars <= 0:
            return


def _walk_parts(raw: bytes, root: MimePart | None = None) -> Iterator[_LocatedPart]:
    """Yield a message and all its nested parts, depth first."""
    remaining_bytes = REPARSED_MAX_BYTES
    stack = [_LocatedPart(raw, root or parse_parts(raw).root)]
    while stack:
        located = stack.pop()
        yield located
        part, holds_message = located.part, _holds_message(located.part)
        children = [_LocatedPart(located.raw, each, holds_message) for each in part.parts]
        if not children and (holds_message or part.type == "multipart" or _is_protected(part)):
            remaining_bytes -= part.body_size_bytes
            children = _parse_children(located) if remaining_bytes >= 0 else []
        if located.is_repetition or part.subtype == "alternative":
            first = 0 if located.is_repetition else 1
            children[first:] = [each._replace(is_repetition=True) for each in children[first:]]
        stack += reversed(children)


def _parse_children(located: _LocatedPart) -> list[_LocatedPart]:
    """Parse the children of a part that the first pass left unparsed.

    This happens if the part is nested too deeply, is an attached message with a transfer encoding,
    or is opaque signed mail.
    """
    if _is_protected(located.part):
        raw = signed.extract_signed_content(located.decode_body())
        return [_LocatedPart(raw, parse_parts(raw).root)] if raw else []
    if _holds_message(located.part):
        raw = located.decode_body()
        return [_LocatedPart(raw, parse_parts(raw).root, attached=True)]
    raw = located.read_header() + located.read_body()
    return [_LocatedPart(raw, each) for each in parse_parts(raw).root.parts]


def _is_protected(part: MimePart) -> bool:
    if part.type != "application":
        return False
    return signed.is_protected_message(f"application/{part.subtype}", _find_file_name(part))


def _holds_message(part: MimePart) -> bool:
    return part.type == "message" and part.subtype in ("rfc822", "global", "news")


def _find_charset(part: MimePart) -> str:
    """Return the first charset that a part or one of its descendants declares, or an empty
    string.
    """
    own = part.parameters.get("charset", "")
    return own or next(filter(None, map(_find_charset, part.parts)), "")


def _fold_fields(message: _LocatedPart, charset: str = "") -> list[tuple[str, str]]:
    """Return the lower-case name and the decoded and folded value of each header field."""
    text = _unfold_header(message, charset)
    if text.isascii() and len(text) <= FOLDED_MAX_CHARS and "=?" not in text:
        return [(name, " ".join(value.split())) for name, value in _split_fields(text.lower())]
    return [(name, fold_and_strip(decode_words(value))) for name, value in _split_fields(text)]


def _unfold_header(message: _LocatedPart, charset: str = "") -> str:
    header = message.read_header().removeprefix(BYTE_ORDER_MARK)
    try:
        text = header.decode()
    except UnicodeDecodeError:
        text = charsets.decode_with_guess(header, charset or _find_charset(message.part))
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n ", " ").replace("\n\t", " ")


def _split_fields(header: str) -> list[tuple[str, str]]:
    lines = map(str.partition, header.split("\n", FIELDS_MAX)[:FIELDS_MAX], repeat(":"))
    return [
        (name, value)
        for before, colon, value in lines
        if colon and " " not in (name := before.rstrip().lower())
    ]


def _find_file_name(part: MimePart) -> str:
    names = part.parameters | part.disposition_parameters
    return names.get("filename") or names.get("name", "")


def _extract_part_text(located: _LocatedPart) -> str:
    """Return the readable text of one MIME part, excluding the text of its children."""
    part, text = located.part, ""
    if located.attached:
        text = "".join(
            f"{decode_words(value)}\n"
            for name, value in _split_fields(_unfold_header(located))
            if name in _DISPLAYED_FIELDS
        )
    if part.type != "text" and (part.type != "message" or _holds_message(part)):
        return text
    content = located.decode_body()
    parameters = part.parameters
    charset = parameters.get("charset", "")
    if part.subtype in ("html", "enriched"):
        source = charsets.decode_with_guess(content, charset or charsets.find_html_charset(content))
        links: list[str] = []
        text += html_text.extract_text(source, links)
        # The targets of links follow the text, so that they do not interrupt a phrase.
        return "\n".join([text, *dict.fromkeys(links)])
    body = charsets.decode_with_guess(content, charset)
    if parameters.get("format", "").lower() == "flowed":
        body = _FLOWED.sub("" if parameters.get("delsp", "").lower() == "yes" else " ", body)
    return text + (body if body.isascii() else _QUOTE_IN_CJK.sub("\n", body))
