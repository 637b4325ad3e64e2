"""The expected failures of a command, each with a one-line message and a hint."""

from __future__ import annotations

import enum


class ExitCode(enum.IntEnum):
    """Exit statuses of the `mailraft` command. Scripts rely on them: never change one."""

    OK = 0
    FAILED = 1  # The operation was rejected, or a check failed.
    USAGE = 2  # An argument, a setting or a file is invalid.
    UNAVAILABLE = 3  # No response, no leader, or a timeout: the same command may succeed later.
    NOT_FOUND = 4  # The account, mailbox or message does not exist.
    INTERRUPTED = 130  # Ctrl-C: 128 + SIGINT, as shells report it.


class ClusterError(Exception):
    """An expected failure: `message` describes the problem and `hint` suggests a remedy."""

    exit_code = ExitCode.FAILED
    reason = "FAILED"

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message, self.hint = message, hint


class SettingsError(ClusterError):
    """A setting or argument is missing or invalid. The message names it and its source."""

    exit_code = ExitCode.USAGE
    reason = "BAD_SETTING"


class CorpusError(ClusterError):
    """No messages could be read from the given path."""

    exit_code = ExitCode.USAGE
    reason = "BAD_CORPUS"


class UnreachableError(ClusterError):
    """No server responds at the given address."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "UNSPECIFIED"  # gRPC's own connection errors have the same reason.


class FileError(ClusterError):
    """A file or directory cannot be accessed, for example because of its permissions."""

    exit_code = ExitCode.USAGE
    reason = "BAD_FILE"


class CertificateError(ClusterError):
    """A certificate or key file is missing or damaged."""

    exit_code = ExitCode.USAGE
    reason = "BAD_CERTIFICATE"
