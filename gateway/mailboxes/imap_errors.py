"""Errors that end a command with NO or BAD, or a connection with BYE."""

from __future__ import annotations

import re
from typing import Final

from mailraft.client import errors

_TEXT_MAX_CHARS: Final = 500
_UNPRINTABLE: Final = re.compile(r"[^ -~]")


class ImapError(Exception):
    """The base class of errors that become a NO, BAD or BYE response.

    `code` is an optional response code (RFC 5530), given without brackets.
    """

    status = ""

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.text, self.code = text, code

    def format_response_text(self) -> str:
        """Format the response code and the text of the error for an IMAP response line.

        Both are sanitized, so that client input in them cannot change the syntax of the response.
        """
        text = replace_unprintable(" ".join(self.text[:_TEXT_MAX_CHARS].split())) or "Error"
        if text.endswith("}"):  # Clients would take "{5}" for the start of a literal.
            text += "."
        if self.code:
            return f"[{replace_unprintable(self.code).replace(']', '?')}] {text}"
        return f"Error: {text}" if text.startswith("[") else text


class NoError(ImapError):
    """An IMAP command failed, and gets a tagged NO response."""

    status = "NO"


class BadError(ImapError):
    """An IMAP command is malformed or not valid in this state, and gets a BAD response."""

    status = "BAD"


class ByeError(ImapError):
    """An error after which the IMAP server sends BYE and closes the connection."""

    status = "BYE"


def create_permission_error() -> NoError:
    """Return the error for a command that the user's rights do not allow."""
    return NoError("Permission denied", "NOPERM")


def replace_unprintable(text: str) -> str:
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


def from_store_error(error: errors.MailraftError) -> NoError:
    """Convert an error of the store to a NO response with the matching response code.

    An error without a specific code is reported as temporary, with UNAVAILABLE.
    """
    if isinstance(error, errors.RightsMissingError):
        return create_permission_error()
    for error_class, code in _CODES:
        if isinstance(error, error_class):
            return NoError(" ".join(str(error).split()) or code, code)
    if isinstance(error, errors.ColdStorageUnavailableError):
        # The cause names the bucket, so only the node's log has it.
        text = "The message is in cold storage, which is unavailable; try again later"
        return NoError(text, "UNAVAILABLE")
    return NoError("The mail store is temporarily unavailable; try again later", "UNAVAILABLE")
