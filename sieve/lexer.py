"""Splits a Sieve script into tokens (RFC 5228 section 8.1).

Lines may end with CRLF or LF. Within a string, both become CRLF.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from mailraft.sieve.errors import LimitExceededError, Position, ScriptError, quote
from mailraft.sieve.limits import IDENTIFIER_MAX_CHARS, NUMBER_MAX

# No input causes backtracking.
_IGNORED: Final = re.compile(r"(?>(?:[ \t\n]++|\#[^\n]*+|/\*.*?\*/)*)", re.DOTALL)
_TOKEN: Final = re.compile(
    r"""(?P<punctuation>[\[\](){},;])
    | "(?P<string>[^"\\]*+(?>(?:\\.[^"\\]*+)*))"
    | (?P<multiline>text:)
    | (?P<identifier>[a-z_][a-z0-9_]*+)
    | (?P<tag>:[a-z_][a-z0-9_]*+)
    | (?P<number>[0-9]++[kmg]?)
    | (?P<end>\Z)""",
    re.ASCII | re.DOTALL | re.IGNORECASE | re.VERBOSE,
)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_MULTILINE_START: Final = re.compile(r"[ \t]*+(?:#[^\n]*+)?\n")
_QUANTIFIERS: Final = {"k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


class Token(NamedTuple):
    """A token. `kind` is "identifier", "tag", "string", "number", "end" or a punctuation mark."""

    kind: str
    text: str
    position: Position


def tokenize(source: str) -> Iterator[Token]:
    """Yield the tokens of a script, the last of which has the kind "end"."""
    source = source.replace("\r\n", "\n")
    if (offset := source.find("\0")) >= 0:
        line, column = source.count("\n", 0, offset) + 1, offset - source.rfind("\n", 0, offset)
        raise ScriptError("the script contains a NUL character", Position(line, column))
    start = end = 0
    line, line_start = 1, 0
    while True:
        ignored = _IGNORED.match(source, end)
        previous_start, start = start, ignored.end() if ignored else end
        if newlines := source.count("\n", previous_start, start):
            line += newlines
            line_start = source.rfind("\n", previous_start, start) + 1
        position = Position(line, start - line_start + 1)
        match = _TOKEN.match(source, start)
        if match is None or match.lastgroup is None:
            raise ScriptError(_describe_invalid_token(source, start), position)
        kind, end = match.lastgroup, match.end()
        text = match[kind]
        if kind == "punctuation":
            kind = text
        elif kind == "string":
            text = (_ESCAPE.sub(r"\1", text) if "\\" in text else text).replace("\n", "\r\n")
        elif kind == "multiline":
            kind = "string"
            text, end = _read_multiline(source, end, position)
        elif kind == "number":
            text = str(_parse_number(text, position))
        elif len(text.removeprefix(":")) > IDENTIFIER_MAX_CHARS:
            raise LimitExceededError(
                f"the {kind} {quote(text)} is longer than {IDENTIFIER_MAX_CHARS} characters",
                position,
            )
        else:
            text = text.lower()
        yield Token(kind, text, position)
        if kind == "end":
            return


def _read_multiline(source: str, offset: int, position: Position) -> tuple[str, int]:
    """Return the string that follows "text:" at an offset, and the offset of its end."""
    first_line = _MULTILINE_START.match(source, offset)
    if first_line is None:
        raise ScriptError('only a comment can follow "text:" on the same line', position)
    start = first_line.end() - 1
    end = source.find("\n.\n", start)
    if end < 0:
        raise ScriptError('the multi-line string has no closing line with a single "."', position)
    text = source[start : end + 1].replace("\n..", "\n.")[1:]
    return text.replace("\n", "\r\n"), end + 3


def _parse_number(text: str, position: Position) -> int:
    multiplier = _QUANTIFIERS.get(text[-1].lower(), 1)
    digits = (text if multiplier == 1 else text[:-1]).lstrip("0") or "0"
    if len(digits) > len(str(NUMBER_MAX)) or int(digits) * multiplier > NUMBER_MAX:
        raise LimitExceededError(f"the number is greater than {NUMBER_MAX}", position)
    return int(digits) * multiplier


def _describe_invalid_token(source: str, offset: int) -> str:
    if source.startswith('"', offset):
        return "the string has no closing quotation mark"
    if source.startswith("/*", offset):
        return 'the comment has no closing "*/"'
    return f"unexpected character {quote(source[offset])}"
