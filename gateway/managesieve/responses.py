"""The strings and the OK, NO and BYE responses that a ManageSieve server sends."""

from __future__ import annotations

import re
from typing import Final

from mailraft.gateway.common.command_errors import (
    CommandError,
    CommandFailedError,
    InvalidCommandError,
    SessionEndedError,
)
from mailraft.gateway.sessions.login_state import LoginFailure

QUOTED_MAX_BYTES: Final = 1_024  # RFC 5804 section 4 requires a literal for a longer string.
TEXT_MAX_CHARS: Final = 2_000
_CONTROL_CHARACTER: Final = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]")
TRYLATER: Final = "TRYLATER"
_LOGIN_ERRORS: Final[dict[LoginFailure, tuple[type[CommandError], str]]] = {
    LoginFailure.NEEDS_TLS: (CommandFailedError, "ENCRYPT-NEEDED"),
    LoginFailure.UNSUPPORTED: (InvalidCommandError, ""),
    LoginFailure.MALFORMED: (InvalidCommandError, ""),
    LoginFailure.WRONG: (CommandFailedError, ""),
    LoginFailure.DENIED: (CommandFailedError, ""),
    LoginFailure.THROTTLED: (CommandFailedError, TRYLATER),
    LoginFailure.UNAVAILABLE: (CommandFailedError, TRYLATER),
    LoginFailure.USER_LIMIT: (SessionEndedError, TRYLATER),
    LoginFailure.ADDRESS_LIMIT: (SessionEndedError, TRYLATER),
}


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


def format_error(error: CommandError) -> bytes:
    """Return the NO or BYE response that reports an error."""
    status = "BYE" if isinstance(error, SessionEndedError) else "NO"
    return format_response(status, error.text, error.code.encode())


def create_login_error(failure: LoginFailure, text: str, is_final: bool) -> CommandError:
    """Return the error that reports a failed login."""
    error_type, code = _LOGIN_ERRORS[failure]
    return SessionEndedError(text, code) if is_final else error_type(text, code)
