"""The status lines and the response codes of POP3."""

from __future__ import annotations

from typing import Final

from mailraft.gateway.common.command_errors import (
    CommandError,
    CommandFailedError,
    InvalidCommandError,
    SessionEndedError,
)
from mailraft.gateway.sessions.login_state import LoginFailure

# These response codes are defined in RFC 2449 section 8 and in RFC 3206.
AUTH: Final = "AUTH"
IN_USE: Final = "IN-USE"
SYS_PERM: Final = "SYS/PERM"
SYS_TEMP: Final = "SYS/TEMP"
_LOGIN_ERRORS: Final[dict[LoginFailure, tuple[type[CommandError], str]]] = {
    LoginFailure.NEEDS_TLS: (InvalidCommandError, AUTH),
    LoginFailure.UNSUPPORTED: (InvalidCommandError, ""),
    LoginFailure.MALFORMED: (InvalidCommandError, ""),
    LoginFailure.WRONG: (CommandFailedError, AUTH),
    LoginFailure.DENIED: (CommandFailedError, AUTH),
    LoginFailure.THROTTLED: (CommandFailedError, SYS_TEMP),
    LoginFailure.UNAVAILABLE: (CommandFailedError, SYS_TEMP),
    LoginFailure.USER_LIMIT: (SessionEndedError, IN_USE),
    LoginFailure.ADDRESS_LIMIT: (SessionEndedError, SYS_TEMP),
}


def format_ok(text: str = "") -> bytes:
    """Return a positive status line."""
    return f"+OK {text}".rstrip().encode() + b"\r\n"


def format_error(error: CommandError) -> bytes:
    """Return a negative status line."""
    code = f"[{error.code}] " if error.code else ""
    return f"-ERR {code}{error.text}\r\n".encode()


def create_login_error(failure: LoginFailure, text: str, is_final: bool) -> CommandError:
    """Return the error that reports a failed login."""
    error_type, code = _LOGIN_ERRORS[failure]
    return SessionEndedError(text, code) if is_final else error_type(text, code)
