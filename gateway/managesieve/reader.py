"""Reads ManageSieve commands (RFC 5804 section 4) from a connection, within size limits."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from mailraft.gateway.auth import sasl
from mailraft.gateway.common.command_errors import (
    CommandFailedError,
    InvalidCommandError,
    SessionEndedError,
)
from mailraft.gateway.common.stream import LineTooLongError, ProtocolStream

# RFC 5804 limits a quoted string to 1,024 bytes, but clients also quote an OAuth token.
LINE_MAX_BYTES: Final = sasl.LINE_MAX_BYTES
LITERALS_MAX: Final = 4  # No command has more than two arguments.
# Clients send a literal without waiting, so the whole of it arrives even if it is too large.
# It is discarded up to this multiple of the limit, beyond which the connection is closed.
DISCARD_FACTOR: Final = 16
NUMBER_MAX: Final = 2**32 - 1
# Clients that were written for drafts of the protocol omit the plus sign.
_LITERAL: Final = re.compile(rb"\{([0-9]+)\+?\}\Z")
_TOKEN: Final = re.compile(rb' *(?:"((?:[^"\\\0\r]|\\["\\])*+)"|([!#-\'*-\[\]-z|-~]+))(?= |\Z)')
_ESCAPE: Final = re.compile(rb"\\(.)")

Token = str | int | bytes
"""An atom in upper case, a number, or the content of a quoted or literal string."""


async def read_tokens(stream: ProtocolStream, literals_max_bytes: int) -> list[Token]:
    """Read one command or SASL response, and return its tokens.

    The literals are consumed before anything is parsed, so that the content of a literal in a
    rejected command is never taken for further commands. Raises CommandFailedError if the next
    command can still be read, and SessionEndedError if it cannot.
    """
    lines, literals, total_bytes = list[bytes](), list[bytes](), 0
    while match := _LITERAL.search(line := await _read_line(stream)):
        lines.append(line[: match.start()])
        size = _parse_digits(match[1])
        total_bytes += size
        if len(lines) > LITERALS_MAX:
            raise SessionEndedError("Too many literals in one command")
        if total_bytes > DISCARD_FACTOR * literals_max_bytes:
            raise SessionEndedError("The literal is too large", "QUOTA/MAXSIZE")
        if total_bytes <= literals_max_bytes:
            literals.append(await stream.read_exactly(size))
        else:
            async for _ in stream.read_chunks(size):
                pass
    if total_bytes > literals_max_bytes:
        raise CommandFailedError(f"The literal is too large ({total_bytes} bytes)", "QUOTA/MAXSIZE")
    tokens: list[Token] = []
    for text, literal in zip(lines, literals, strict=True):
        tokens += [*_split_tokens(text), literal]
    return [*tokens, *_split_tokens(line)]


async def _read_line(stream: ProtocolStream) -> bytes:
    try:
        return await stream.read_line(LINE_MAX_BYTES)
    except LineTooLongError:
        # The line may have announced a literal, so the start of the next command is unknown.
        raise SessionEndedError(f"The line is longer than {LINE_MAX_BYTES} bytes") from None


def _parse_digits(digits: bytes) -> int:
    """Return the value of a decimal number, or NUMBER_MAX + 1 if it has too many digits."""
    digits = digits.lstrip(b"0")
    return int(digits or b"0") if len(digits) <= len(str(NUMBER_MAX)) else NUMBER_MAX + 1


def _split_tokens(text: bytes) -> Iterator[Token]:
    text, position = text.rstrip(b" "), 0
    while position < len(text):
        match = _TOKEN.match(text, position)
        if match is None:
            raise InvalidCommandError("Syntax error: expected an atom, a number or a string")
        quoted, atom = match.groups()
        if quoted is not None:
            yield _ESCAPE.sub(rb"\1", quoted)
        elif not atom.isdigit():
            yield atom.decode().upper()
        elif (number := _parse_digits(atom)) <= NUMBER_MAX:
            yield number
        else:
            raise InvalidCommandError(f"Syntax error: a number exceeds {NUMBER_MAX}")
        position = match.end()
