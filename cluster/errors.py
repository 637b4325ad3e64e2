"""Errors that a CLI user can cause or encounter, each with a one-line message and a hint."""

from __future__ import annotations

import enum

from mailraft.wire import feature_levels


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


class MapFileError(ClusterError):
    """The cluster map file cannot be used."""

    exit_code = ExitCode.USAGE
    reason = "BAD_MAP_FILE"


class TooOldError(MapFileError):
    """The cluster has enabled a feature level that this version of mailraft does not support."""

    exit_code = ExitCode.FAILED
    reason = "FEATURE_NOT_ENABLED"

    def __init__(self, feature_level: int) -> None:
        super().__init__(
            f"the cluster is at feature level {feature_level}, but this version supports "
            f"only up to level {feature_levels.LEVEL}",
            f"install {feature_levels.get_first_release(feature_level)} or newer (docs/upgrade.md)",
        )


class CertificateError(ClusterError):
    """A certificate or key file is missing or damaged."""

    exit_code = ExitCode.USAGE
    reason = "BAD_CERTIFICATE"


class NotConfirmedError(ClusterError):
    """The user did not confirm an irreversible operation."""

    exit_code = ExitCode.USAGE
    reason = "NOT_CONFIRMED"


class ColdNotReadyError(ClusterError):
    """A node cannot use the bucket for cold storage, or cannot take the recalled bodies."""

    reason = "COLD_NOT_READY"


class CorpusError(ClusterError):
    """No messages could be read from the given path."""

    exit_code = ExitCode.USAGE
    reason = "BAD_CORPUS"


class FolderInUseError(ClusterError):
    """Another local cluster is already running in this directory."""

    reason = "FOLDER_IN_USE"


class UnreachableError(ClusterError):
    """No server responds at the given address."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "UNSPECIFIED"  # gRPC's own connection errors have the same reason.


class FileError(ClusterError):
    """A file or directory cannot be accessed, for example because of its permissions."""

    exit_code = ExitCode.USAGE
    reason = "BAD_FILE"


class ListenError(ClusterError):
    """An address cannot be bound. The cause may be temporary, so systemd must retry the start."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "CANNOT_LISTEN"


class NotReadyError(ClusterError):
    """A process exited early, or the cluster did not become ready before the timeout."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "NOT_READY"
