"""Errors that end a command with NO or BAD, or a connection with BYE."""

from __future__ import annotations

import re
from typing import Final

from mailraft.client import errors

ACCOUNT_DELETED: Final = "The account was deleted"
_TEXT_MAX_CHARS: Final = 500
_UNPRINTABLE: Final = re.compile(r"[^ -~]")


class ImapError(Exception):
    """An error with an optional response code (RFC 5530), given without brackets."""

    word = ""

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.text, self.code = text, code

    def response_text(self) -> str:
        """Format the code and the text. Client input in them cannot change the response syntax."""
        text = printable(" ".join(self.text[:_TEXT_MAX_CHARS].split())) or "Error"
        if text.endswith("}"):  # Clients would take "{5}" for the start of a literal.
            text += "."
        if self.code:
            return f"[{printable(self.code).replace(']', '?')}] {text}"
        return f"Error: {text}" if text.startswith("[") else text


class NoError(ImapError):
    """The command failed."""

    word = "NO"


class BadError(ImapError):
    """The command is malformed, or is not valid in this state."""

    word = "BAD"


class ByeError(ImapError):
    """The server closes the connection."""

    word = "BYE"


def printable(text: str) -> str:
    """Replace each character that is not printable ASCII with a question mark."""
    return _UNPRINTABLE.sub("?", text)


_CODES: tuple[tuple[type[errors.MailraftError], str], ...] = (
    (errors.OverQuotaError, "OVERQUOTA"),
    (errors.MessageTooLargeError, "TOOBIG"),
    (errors.LimitReachedError, "LIMIT"),
    (errors.AlreadyExistsError, "ALREADYEXISTS"),
    (errors.MailboxHasChildrenError, "HASCHILDREN"),
    (errors.NotFoundError, "NONEXISTENT"),
    (errors.InvalidArgumentError, "CANNOT"),
    (errors.DataLossError, "CORRUPTION"),
    (errors.PermissionDeniedError, "NOPERM"),
)


def of_store(error: errors.MailraftError) -> NoError:
    """Translate an error of the store. Errors without a response code count as temporary."""
    for kind, code in _CODES:
        if isinstance(error, kind):
            return NoError(" ".join(str(error).split()) or code, code)
    return NoError("The mail store does not answer now: try again", "UNAVAILABLE")
