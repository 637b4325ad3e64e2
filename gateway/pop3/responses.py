"""The status lines of POP3, and the errors that result in a negative response."""

from __future__ import annotations

from typing import Final

# These response codes are defined in RFC 2449 section 8 and in RFC 3206.
AUTH: Final = "AUTH"
IN_USE: Final = "IN-USE"
SYS_PERM: Final = "SYS/PERM"
SYS_TEMP: Final = "SYS/TEMP"


def format_ok(text: str = "") -> bytes:
    """Return a positive status line."""
    return f"+OK {text}".rstrip().encode() + b"\r\n"


class Pop3Error(Exception):
    """An error that is sent to the client as a negative status line, with an optional code."""

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.text, self.code = text, code

    def format_response(self) -> bytes:
        """Return the status line."""
        code = f"[{self.code}] " if self.code else ""
        return f"-ERR {code}{self.text}\r\n".encode()


class CommandFailedError(Pop3Error):
    """The command has failed, and the session continues."""


class InvalidCommandError(CommandFailedError):
    """The command is unknown, malformed or not allowed in the current state."""


class SessionEndedError(Pop3Error):
    """The server closes the connection after this response."""
