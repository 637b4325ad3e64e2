"""The errors that result in a negative response of POP3 or ManageSieve."""

from __future__ import annotations


class CommandError(Exception):
    """An error that is sent to the client. `code` is an optional response code of the protocol."""

    def __init__(self, text: str, code: str = "") -> None:
        super().__init__(text)
        self.text, self.code = text, code


class CommandFailedError(CommandError):
    """The command has failed, and the session continues."""


class InvalidCommandError(CommandFailedError):
    """The command is unknown, malformed or not allowed in the current state."""


class SessionEndedError(CommandError):
    """The server closes the connection after this response."""
