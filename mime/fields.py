"""Where a header ends, its fields, and what MIME fields say (RFC 5322 section 2.2, RFC 2045
section 5.1, RFC 2231). Lenient, bounded, never raises.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from itertools import islice
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from mailraft.mime import charsets
from mailraft.mime.encoded_words import decoded

HEADER_MAX_BYTES: Final = 1024 * 1024  # of one part, looked at
FIELDS_MAX: Final = 10_000  # of one header
PARAMETERS_MAX: Final = 64
VALUE_MAX_CHARS: Final = 8 * 1024  # of a MIME field
PARAMETER_MAX_CHARS: Final = 2 * 1024

# This much must follow a line that is not a field before the header is known to end there.
_LOOKAHEAD_BYTES: Final = 1024

BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"

# What a line of a header begins with: a name and a colon, or a blank where it goes on with the one
# before. Lines of an mbox may have slipped in.
_BEGIN = rb"[!-9;-~]*+[ \t]*+:|[ \t]|>?From "
_LINE_END = rb"(?:\r\n|\n|\r(?!\n))"
# Some other line is a stray one if such a field follows soon: else the text begins there, without
# the empty line. A line that parts the parts of a multipart never strays.
_AFTER_STRAY = (
    rb"(?:(?!--)[^\r\n]++"
    + _LINE_END
    + rb"){1,3}?(?i:received|return-path|from|to|cc|subject|date|message-id|sender|list-[a-z]++"
    rb"|reply-to|references|in-reply-to|mime-version|content-[a-z-]++|x-[!-9;-~]++)[ \t]*+:"
)
_EMPTY_LINE = re.compile(_LINE_END)
_NO_FIELD = re.compile(rb"(?!" + _BEGIN + rb"|" + _AFTER_STRAY + rb")")
_LAST_LINE_END = re.compile(_LINE_END + _NO_FIELD.pattern)

# No group that is repeated possessively: before 3.11.5 Python takes what its last, vain turn read
# for matched.
_PARAMETER = re.compile(
    r"(?:;|(?<=\")\s)\s*+([^\s=;\"]++)\s*+=\s*+(?:\"([^\"\\]*+(?:\\.[^\"\\]*+)*)\"?|([^;]*+))",
    re.DOTALL,
)
_ESCAPED = re.compile(r"\\(.)", re.DOTALL)
_COMMENT = re.compile(r"\([^()]*\)")
_BEHIND_CHARSET = re.compile(r" (?:\(|\w+=)")
_PIECE = re.compile(r"([^*]+)(?:\*(\d{1,3}))?(\*)?")  # RFC 2231: name, section, is encoded


def header_end(block: bytes) -> int:
    """Where the last line of the header ends, before the empty line if there is one."""
    start = len(BYTE_ORDER_MARK) if block.startswith(BYTE_ORDER_MARK) else 0
    if _NO_FIELD.match(block, start):
        return start
    last = _LAST_LINE_END.search(block, start)
    return len(block) if last is None else last.end()


def find_body(window: bytes, is_complete: bool) -> tuple[int, int] | None:
    """Return the offset at which the header fields end and the offset at which the body starts.

    `window` is the beginning of a message or part, and `is_complete` means that it is all of it.
    The two offsets are equal if no empty line follows the header. Return None if a larger window is
    needed to find them.
    """
    end = header_end(window)
    empty = _EMPTY_LINE.match(window, end)
    # A CR at the end of the window may be the first half of a CRLF.
    has_empty_line = empty is not None and (empty.end() < len(window) or empty[0] != b"\r")
    if has_empty_line or is_complete or len(window) - end > _LOOKAHEAD_BYTES:
        return end, end if empty is None else empty.end()
    return None


class Header(NamedTuple):
    fields: dict[str, list[str]]  # all values of the wanted ones, unfolded, by lower-case name
    whole: bool  # nothing was cut to keep a limit
    strays: bool  # it has lines that are no fields


def header_fields(block: bytes, wanted: Collection[str]) -> Header:
    """Of a header without what is behind it. Bytes that are no UTF-8 are surrogates: `text_of`
    reads them.
    """
    text = block.decode("utf-8", "surrogateescape")
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    if "\0" in text:
        text = text.replace("\0", "")
    lines = text.replace("\n ", " ").replace("\n\t", "\t").split("\n", FIELDS_MAX)
    whole = len(lines) <= FIELDS_MAX
    if not whole:
        del lines[-1]
    found: dict[str, list[str]] = {}
    strays = False
    for line in lines:
        name, colon, value = line.partition(":")
        name = name.lower()
        if name not in wanted:
            if colon and " " not in name:
                continue
            name = name.rstrip()  # a blank before the colon is obsolete, and read
            strays |= not colon or " " in name
        if colon and name in wanted:
            if name in found:
                found[name].append(value)
            else:
                found[name] = [value]
    return Header(found, whole, strays)


def read_header(raw: bytes, start: int, end: int, wanted: Collection[str]) -> tuple[Header, int]:
    """The header of a message or part between two places, and where its body begins."""
    start += 3 * raw.startswith(BYTE_ORDER_MARK, start)
    if raw.startswith((b"\n", b"\r\n"), start):
        return Header({}, True, False), raw.index(b"\n", start) + 1
    bound = min(end, start + HEADER_MAX_BYTES)
    line_end = raw.find(b"\n", start, bound)
    blank = b"\r\n\r\n" if raw[line_end - 1 : line_end] == b"\r" else b"\n\n"
    stop = raw.find(blank, start, bound)
    if stop >= 0:
        header = header_fields(raw[start:stop], wanted)
        if not header.strays:
            return header, stop + len(blank)
    block = raw[start:bound]
    stop = header_end(block)
    header = header_fields(block[:stop], wanted)
    whole = header.whole and (stop < len(block) or bound == end)
    empty = _EMPTY_LINE.match(block, stop)
    return header._replace(whole=whole), start + (stop if empty is None else empty.end())


def text_of(value: str, charset: str = "") -> str:
    """Without surrogates and blanks around it. Bytes that are no UTF-8 are read in the charset that
    the mail names; they are U+FFFD if it names none.
    """
    if not value.isascii():
        content = value.encode("utf-8", "surrogateescape")
        try:
            value = content.decode("utf-8")
        except UnicodeDecodeError:
            value = charsets.text_of(content, charset)
    elif "\x1b" in value and charsets.codec_of(charset).startswith("iso2022"):
        value = charsets.text_of(value.encode("ascii"), charset)
    return value.strip()


def split_value(value: str) -> tuple[str, str]:
    """What stands before the first semicolon or blank, in lower case and without comments; and the
    parameters behind it, where the semicolon may be forgotten.
    """
    first, semicolon, rest = value[:VALUE_MAX_CHARS].partition(";")
    if "(" in first:
        first = _COMMENT.sub(" ", first)
    kind, *more = first.split(None, 1) or [""]
    forgotten = f";{more[0]}" if more and "=" in more[0] else ""
    return text_of(kind.lower().strip('"')), forgotten + semicolon + rest


def boundary_of(rest: str) -> bytes:
    """The boundary among the parameters of a Content-Type, byte for byte; empty: none."""
    for match in islice(_PARAMETER.finditer(rest), PARAMETERS_MAX):
        if match[1].lower() == "boundary":
            found = _value(match)
            break
    else:
        found = _joined(_parameters(rest)[1].get("boundary", {}), "")
    return found.encode("utf-8", "surrogateescape").rstrip()


def parameters(rest: str, charset: str = "") -> dict[str, str]:
    """Parameters in lower-case names, those that come in pieces joined and decoded (RFC 2231). That
    form counts where a plain one stands beside it for old programs.
    """
    plain, pieces = _parameters(rest)
    found = {name: decoded(text_of(value, charset)) for name, value in plain.items()}
    for name, parts in pieces.items():
        found[name] = _joined(parts, charset) or found.get(name, "")
    return {text_of(name): value.replace("\0", "") for name, value in found.items()}


_Pieces = dict[int, tuple[bool, str]]  # by section: is it encoded, and the value


def _parameters(rest: str) -> tuple[dict[str, str], dict[str, _Pieces]]:
    plain: dict[str, str] = {}
    pieces: dict[str, _Pieces] = {}
    for match in islice(_PARAMETER.finditer(rest), PARAMETERS_MAX):
        name, value = match[1].lower(), _value(match)
        piece = _PIECE.fullmatch(name) if "*" in name else None
        if piece is None or (piece[2] is None and piece[3] is None):
            plain.setdefault(name, value)
            continue
        place = int(piece[2] or 0)
        pieces.setdefault(piece[1], {}).setdefault(place, (piece[3] is not None, value))
    return plain, pieces


def _value(match: re.Match[str]) -> str:
    """Of a _PARAMETER."""
    quoted = match[2]
    if quoted is None:
        bare = str(match[3]).strip()[:PARAMETER_MAX_CHARS]
        if " " in bare and match[1].lower() == "charset":  # a comment, or a semicolon forgotten
            return _BEHIND_CHARSET.split(bare, 1)[0].rstrip()
        return bare
    return (_ESCAPED.sub(r"\1", quoted) if "\\" in quoted else quoted)[:PARAMETER_MAX_CHARS]


def _joined(parts: _Pieces, charset: str) -> str:
    joined = b""
    named = ""
    for place in sorted(parts):
        is_encoded, value = parts[place]
        if is_encoded and not joined and "'" in value:  # charset'language'text
            before, _, text = value.partition("'")
            if "'" in text or charsets.codec_of(before):  # the second ' may be forgotten
                named, value = before, text.partition("'")[2] if "'" in text else text
        content = value.encode("utf-8", "surrogateescape")
        joined += unquote_to_bytes(content) if is_encoded else content
    if named:
        text = charsets.text_of(joined, named)
    else:
        text = decoded(text_of(joined.decode("utf-8", "surrogateescape"), charset))
    return text[:PARAMETER_MAX_CHARS]
