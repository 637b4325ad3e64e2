"""The strings and the OK, NO and BYE responses that a ManageSieve server sends."""

from __future__ import annotations

import re
from typing import Final

QUOTED_MAX_BYTES: Final = 1_024  # RFC 5804 section 4 requires a literal for a longer string.
TEXT_MAX_CHARS: Final = 2_000
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]")


class ManageSieveError(Exception):
    """The base class of errors that become a NO or BYE response.

    `code` is an optional response code (RFC 5804 section 1.3), given without parentheses.
    """

    status = ""

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.text, self.code = text, code

    def format_response(self) -> bytes:
        """Return the response that reports this error."""
        return format_response(self.status, self.text, self.code.encode())


class CommandFailedError(ManageSieveError):
    """A ManageSieve command failed, and gets a NO response."""

    status = "NO"


class InvalidCommandError(CommandFailedError):
    """A ManageSieve command is malformed or not valid in this state, and gets a NO response."""


class SessionEndedError(ManageSieveError):
    """An error after which the ManageSieve server sends BYE and closes the connection."""

    status = "BYE"


def format_literal(value: bytes) -> bytes:
    """Return a value as a literal string."""
    return b"{%d}\r\n%b" % (len(value), value)


def format_string(value: bytes) -> bytes:
    """Return a value as a quoted string if the grammar allows that, and as a literal otherwise."""
    escaped = value.replace(b"\\", b"\\\\").replace(b'"', b'\\"')
    if len(escaped) > QUOTED_MAX_BYTES or not _is_quotable(value):
        return format_literal(value)
    return b'"%b"' % escaped


def _is_quotable(value: bytes) -> bool:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return False
    return not any(character in text for character in "\0\r\n")


def format_response(status: str, text: str, code: bytes = b"") -> bytes:
    """Return a complete OK, NO or BYE response with a human-readable text.

    The text may quote a script, so it is shortened and its control characters are replaced.
    """
    text = _CONTROL_CHARACTER.sub("?", text[:TEXT_MAX_CHARS]).replace("\n", "\r\n")
    prefix = status.encode() + (b" (%b)" % code if code else b"")
    return b"%b %b\r\n" % (prefix, format_string(text.encode(errors="replace")))
