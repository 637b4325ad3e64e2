"""Parses headers and MIME fields (RFC 5322 section 2.2, RFC 2045 section 5.1, RFC 2231).

The module finds the end of a header, unfolds its fields and decodes MIME parameters. It is lenient,
has fixed limits and never raises an exception.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from itertools import islice
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from mailraft.mime import charsets
from mailraft.mime.encoded_words import decode_words

HEADER_MAX_BYTES: Final = 1024 * 1024  # Only this much of a header is read.
FIELDS_MAX: Final = 10_000  # Fields per header.
PARAMETERS_MAX: Final = 64
VALUE_MAX_CHARS: Final = 8 * 1024  # The limit for the value of a MIME field.
PARAMETER_MAX_CHARS: Final = 2 * 1024

# This much must follow a line that is not a field before the header is known to end there.
_LOOKAHEAD_BYTES: Final = 1024

BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"

# A header line starts with a field name and a colon, or with whitespace if it is a continuation
# line. Leftover mbox "From " lines are also accepted.
_HEADER_LINE_START = rb"[!-9;-~]*+[ \t]*+:|[ \t]|>?From "
_LINE_END = rb"(?:\r\n|\n|\r(?!\n))"
# Any other line is a stray line within the header if a well-known field follows within three lines.
# Otherwise the body starts at that line, and the empty line is missing. A multipart delimiter is
# never a stray line.
_AFTER_STRAY = (
    rb"(?:(?!--)[^\r\n]++"
    + _LINE_END
    + rb"){1,3}?(?i:received|return-path|from|to|cc|subject|date|message-id|sender|list-[a-z]++"
    rb"|reply-to|references|in-reply-to|mime-version|content-[a-z-]++|x-[!-9;-~]++)[ \t]*+:"
)
_EMPTY_LINE = re.compile(_LINE_END)
_NO_FIELD = re.compile(rb"(?!" + _HEADER_LINE_START + rb"|" + _AFTER_STRAY + rb")")
_LAST_LINE_END = re.compile(_LINE_END + _NO_FIELD.pattern)
# Without a bare CR, this finds the same line much faster, because it starts with a fixed byte.
_LAST_LINE_FEED = re.compile(rb"\n" + _NO_FIELD.pattern)
_BARE_CR = re.compile(rb"\r[^\n]")

_PARAMETER = re.compile(
    r"(?:;|(?<=\")\s)\s*+([^\s=;\"]++)\s*+=\s*+(?:\"([^\"\\]*+(?:\\.[^\"\\]*+)*)\"?|([^;]*+))",
    re.DOTALL,
)
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
_COMMENT = re.compile(r"\([^()]*\)")
_AFTER_CHARSET = re.compile(r" (?:\(|\w+=)")
# RFC 2231: name, section, encoded flag.
_SECTION_NAME = re.compile(r"([^*]+)(?:\*(\d{1,3}))?(\*)?")


def find_header_end(block: bytes) -> int:
    """Return the offset after the last header line, which excludes the empty line after it."""
    start = len(BYTE_ORDER_MARK) if block.startswith(BYTE_ORDER_MARK) else 0
    if _NO_FIELD.match(block, start):
        return start
    last = _LAST_LINE_FEED.search(block, start)
    if last is None or _BARE_CR.search(block, start, last.end()):
        last = _LAST_LINE_END.search(block, start)
    return len(block) if last is None else last.end()


def find_body(window: bytes, is_complete: bool) -> tuple[int, int] | None:
    """Return the offset at which the header fields end and the offset at which the body starts.

    `window` is the beginning of a message or part, and `is_complete` means that it is all of it.
    The two offsets are equal if no empty line follows the header. Return None if a larger window is
    needed to find them.
    """
    end = find_header_end(window)
    empty = _EMPTY_LINE.match(window, end)
    # A CR at the end of the window may be the first half of a CRLF.
    has_empty_line = empty is not None and (empty.end() < len(window) or empty[0] != b"\r")
    if has_empty_line or is_complete or len(window) - end > _LOOKAHEAD_BYTES:
        return end, end if empty is None else empty.end()
    return None


class ParsedHeader(NamedTuple):
    fields: dict[str, list[str]]  # The unfolded values of the requested fields, by lower-case name.
    is_complete: bool  # False if a limit truncated the header.
    has_stray_lines: bool  # True if the header contains lines that are not fields.


def parse_header_fields(block: bytes, names: Collection[str]) -> ParsedHeader:
    """Unfold and return the requested fields of a header block that does not include the body.

    Bytes that are not valid UTF-8 become surrogate escapes, which `decode_value` resolves.
    """
    text = block.decode("utf-8", "surrogateescape")
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    if "\0" in text:
        text = text.replace("\0", "")
    lines = text.replace("\n ", " ").replace("\n\t", "\t").split("\n", FIELDS_MAX)
    is_complete = len(lines) <= FIELDS_MAX
    if not is_complete:
        del lines[-1]
    values: dict[str, list[str]] = {}
    has_stray_lines = False
    for line in lines:
        name, colon, value = line.partition(":")
        name = name.lower()
        if name not in names:
            if colon and " " not in name:
                continue
            name = name.rstrip()  # Whitespace before the colon is obsolete syntax, but is accepted.
            has_stray_lines |= not colon or " " in name
        if colon and name in names:
            if name in values:
                values[name].append(value)
            else:
                values[name] = [value]
    return ParsedHeader(values, is_complete, has_stray_lines)


def read_header(
    raw: bytes, start: int, end: int, names: Collection[str]
) -> tuple[ParsedHeader, int]:
    """Parse the header of the message or part `raw[start:end]`. Return it and the body's offset."""
    start += 3 * raw.startswith(BYTE_ORDER_MARK, start)
    if raw.startswith((b"\n", b"\r\n"), start):
        return ParsedHeader({}, True, False), raw.index(b"\n", start) + 1
    bound = min(end, start + HEADER_MAX_BYTES)
    line_end = raw.find(b"\n", start, bound)
    blank = b"\r\n\r\n" if raw[line_end - 1 : line_end] == b"\r" else b"\n\n"
    stop = raw.find(blank, start, bound)
    if stop >= 0:
        header = parse_header_fields(raw[start:stop], names)
        if not header.has_stray_lines:
            return header, stop + len(blank)
    block = raw[start:bound]
    stop = find_header_end(block)
    header = parse_header_fields(block[:stop], names)
    is_complete = header.is_complete and (stop < len(block) or bound == end)
    empty = _EMPTY_LINE.match(block, stop)
    return header._replace(is_complete=is_complete), start + (
        stop if empty is None else empty.end()
    )


def decode_value(value: str, charset: str = "") -> str:
    """Return a raw header value as text, without surrogate escapes or surrounding whitespace.

    A value that is not valid UTF-8 is decoded in `charset`. Without a charset, its invalid bytes
    become U+FFFD. Encoded words are not decoded.
    """
    if not value.isascii():
        content = value.encode("utf-8", "surrogateescape")
        try:
            value = content.decode("utf-8")
        except UnicodeDecodeError:
            value = charsets.decode_text(content, charset)
    elif "\x1b" in value and charsets.find_codec(charset).startswith("iso2022"):
        value = charsets.decode_text(value.encode("ascii"), charset)
    return value.strip()


def split_value(value: str) -> tuple[str, str]:
    """Split the value of a MIME field into its first token and the text of its parameters.

    The token, such as "text/plain", is returned in lower case and without comments. A missing
    semicolon before the first parameter is tolerated.
    """
    first, semicolon, parameter_text = value[:VALUE_MAX_CHARS].partition(";")
    if "(" in first:
        first = _COMMENT.sub(" ", first)
    kind, *more = first.split(None, 1) or [""]
    unseparated = f";{more[0]}" if more and "=" in more[0] else ""
    return decode_value(kind.lower().strip('"')), unseparated + semicolon + parameter_text


def find_boundary(parameter_text: str) -> bytes:
    """Return the exact bytes of the boundary parameter of a Content-Type, or b"" if it has none."""
    for match in islice(_PARAMETER.finditer(parameter_text), PARAMETERS_MAX):
        if match[1].lower() == "boundary":
            boundary = _unquote_value(match)
            break
    else:
        boundary = _join_sections(_split_parameters(parameter_text)[1].get("boundary", {}), "")
    return boundary.encode("utf-8", "surrogateescape").rstrip()


def parse_parameters(parameter_text: str, charset: str = "") -> dict[str, str]:
    """Parse the parameters of a MIME field into decoded values by lower-case name.

    RFC 2231 continuations are joined and decoded. If a parameter appears in both the RFC 2231 form
    and the plain form for older clients, the RFC 2231 form takes precedence.
    """
    plain, sections = _split_parameters(parameter_text)
    values = {name: decode_words(decode_value(value, charset)) for name, value in plain.items()}
    for name, parts in sections.items():
        values[name] = _join_sections(parts, charset) or values.get(name, "")
    return {decode_value(name): value.replace("\0", "") for name, value in values.items()}


_Sections = dict[int, tuple[bool, str]]  # Each section number maps to (is_encoded, value).


def _split_parameters(parameter_text: str) -> tuple[dict[str, str], dict[str, _Sections]]:
    plain: dict[str, str] = {}
    sections: dict[str, _Sections] = {}
    for match in islice(_PARAMETER.finditer(parameter_text), PARAMETERS_MAX):
        name, value = match[1].lower(), _unquote_value(match)
        piece = _SECTION_NAME.fullmatch(name) if "*" in name else None
        if piece is None or (piece[2] is None and piece[3] is None):
            plain.setdefault(name, value)
            continue
        section = int(piece[2] or 0)
        sections.setdefault(piece[1], {}).setdefault(section, (piece[3] is not None, value))
    return plain, sections


def _unquote_value(match: re.Match[str]) -> str:
    """Return the unquoted value of a parameter that the _PARAMETER pattern matched."""
    quoted = match[2]
    if quoted is None:
        bare = str(match[3]).strip()[:PARAMETER_MAX_CHARS]
        if " " in bare and match[1].lower() == "charset":  # A comment follows, or a ";" is missing.
            return _AFTER_CHARSET.split(bare, 1)[0].rstrip()
        return bare
    return (_ESCAPED.sub(r"\1", quoted) if "\\" in quoted else quoted)[:PARAMETER_MAX_CHARS]


def _join_sections(parts: _Sections, charset: str) -> str:
    joined = b""
    declared_charset = ""
    for section in sorted(parts):
        is_encoded, value = parts[section]
        if is_encoded and not joined and "'" in value:  # charset'language'text
            before, _, text = value.partition("'")
            if "'" in text or charsets.find_codec(before):  # The second quote may be missing.
                declared_charset, value = before, text.partition("'")[2] if "'" in text else text
        content = value.encode("utf-8", "surrogateescape")
        joined += unquote_to_bytes(content) if is_encoded else content
    if declared_charset:
        text = charsets.decode_text(joined, declared_charset)
    else:
        text = decode_words(decode_value(joined.decode("utf-8", "surrogateescape"), charset))
    return text[:PARAMETER_MAX_CHARS]
