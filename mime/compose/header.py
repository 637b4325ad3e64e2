"""Formats header fields from untrusted text.

Every field passes through `format_field`, which removes line breaks and other control characters,
so that no text can add a field. The generator of the `email` package is not used, because it
decodes encoded words in its input, and its output differs between versions of Python.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from email.charset import Charset
from email.utils import format_datetime
from typing import Final, NamedTuple
from urllib.parse import quote

from mailraft.mime.encoded_words import encode_all_as_words, is_plain_ascii

LINE_CHARS: Final = 76  # Fields are folded to this length where possible (RFC 2047 section 2).
LINE_MAX_BYTES: Final = 998
REFERENCES_MAX: Final = 20
MESSAGE_ID: Final = re.compile(r"[!-;=?-~]+")

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]+")
_WORD_MAX_CHARS: Final = 75  # This limits an encoded word (RFC 2047 section 2).
_PIECE_MAX_BYTES: Final = 39  # Their encoded word fits into the first line of an address field.
_SECTION_CHARS: Final = 48  # A longer parameter value is continued (RFC 2231 section 3).


class ComposeError(ValueError):
    """A value cannot be part of a message. `field` names it."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field} {problem}")
        self.field = field
        self.problem = problem


class NamedAddress(NamedTuple):
    """A decoded display name, and an address that is quoted where necessary."""

    name: str
    address: str


def remove_controls(text: str) -> str:
    """Replace each run of control characters, including line breaks, by one space."""
    return _CONTROL.sub(" ", text).strip()


def check_line(field: str, text: str, max_chars: int) -> None:
    """Raise ComposeError unless a text is a single line of at most `max_chars` characters."""
    if len(text) > max_chars:
        raise ComposeError(field, f"must have at most {max_chars} characters")
    if control := _CONTROL.search(text.replace("\t", " ")):
        problem = f"must not contain a line break or control character, but has {control[0][0]!r}"
        raise ComposeError(field, problem)


def format_field(name: str, value: str) -> bytes:
    """Return exactly one header field, folded at spaces."""
    first, *words = remove_controls(value).split(" ")
    lines = [f"{name}: {first}"]
    for word in words:
        if word and len(lines[-1]) + len(word) >= LINE_CHARS:
            lines.append("")
        lines[-1] += f" {word}"
    return "\r\n".join(lines).encode() + b"\r\n"


def has_long_line(content: bytes, start: int = 0) -> bool:
    """Return whether content with CRLF line ends has a line that SMTP cannot transport."""
    while len(content) - start > LINE_MAX_BYTES:
        end = content.rfind(b"\r\n", start, start + LINE_MAX_BYTES + 2)
        if end < 0:
            return True
        start = end + 2
    return False


def format_text_field(name: str, text: str) -> bytes:
    """Return an unstructured field, such as Subject, that a reader decodes to `text`."""
    text = remove_controls(text)
    plain = format_field(name, text)
    if needs_encoding(text) or has_long_line(plain):
        return format_field(name, encode_all_as_words(text))
    return plain


def needs_encoding(text: str) -> bool:
    """Return whether a text cannot stand for itself in a field."""
    # A reader would decode text that resembles an encoded word, and could obtain a line break.
    return not is_plain_ascii(text) or "=?" in text


def format_address(named: NamedAddress) -> str:
    """Return an address with its display name, as part of a field value."""
    name = remove_controls(named.name)
    if not name:
        return f"<{named.address}>"
    return f"{format_phrase(name)} <{named.address}>"


def format_phrase(name: str) -> str:
    """Return the name of a person or a group, which must have no control characters."""
    if not needs_encoding(name):
        return _quote_string(name)
    encode = Charset("utf-8").header_encode
    # Python's parser shows a space between the encoded words of a name, so one word is preferred.
    if len(word := encode(name)) <= _WORD_MAX_CHARS:
        return word
    return " ".join(map(encode, _split_name(name)))


def _split_name(name: str) -> Iterator[str]:
    """Yield the pieces of a name that each fit into an encoded word, and end at a space if any."""
    while name:
        piece = name[:_PIECE_MAX_BYTES].encode()[:_PIECE_MAX_BYTES].decode(errors="ignore")
        if piece != name and " " in piece:
            piece = piece[: piece.rindex(" ") + 1]
        yield piece
        name = name[len(piece) :]


def _quote_string(text: str) -> str:
    escaped = re.sub(r'["\\]', r"\\\g<0>", text)
    return f'"{escaped}"'


def format_date(time_s: float) -> str:
    """Return the value of a Date field, in UTC."""
    return format_datetime(datetime.fromtimestamp(time_s, UTC))


def format_references(ids: Sequence[str]) -> bytes:
    """Return the References field for the valid ones among message IDs, or nothing."""
    references = [f"<{each}>" for each in ids if MESSAGE_ID.fullmatch(each)]
    del references[1 : -(REFERENCES_MAX - 1)]  # The first ID identifies the thread.
    return format_field("References", " ".join(references)) if references else b""


def format_mime_field(name: str, value: str, parameters: Mapping[str, str]) -> bytes:
    """Return a field such as Content-Type, with each parameter on a line of its own."""
    lines = [f"{name}: {remove_controls(value)}"]
    for key, text in parameters.items():
        lines += _format_parameter(remove_controls(key), remove_controls(text))
    return ";\r\n ".join(lines).encode() + b"\r\n"


def _format_parameter(key: str, text: str) -> list[str]:
    if not needs_encoding(text):
        return [f"{key}={_quote_string(text)}"]
    if key == "name":
        # Readers without RFC 2231 expect encoded words here. All others prefer `filename`.
        words = encode_all_as_words(text).replace(" ", "\r\n ")
        return [f'{key}="{words}"']
    sections = ["utf-8''"]
    for character in text:  # Some readers decode each section alone, so characters stay whole.
        if len(sections[-1]) > _SECTION_CHARS:
            sections.append("")
        sections[-1] += quote(character, safe="")
    if len(sections) == 1:
        return [f"{key}*={sections[0]}"]
    return [f"{key}*{number}*={section}" for number, section in enumerate(sections)]
