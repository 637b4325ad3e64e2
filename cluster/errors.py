"""Errors that a CLI user can cause or encounter, each with a one-line message and a hint."""

from __future__ import annotations

from mailraft.common.errors import (
    CertificateError,
    ClusterError,
    CorpusError,
    ExitCode,
    FileError,
    SettingsError,
    UnreachableError,
)
from mailraft.wire import feature_levels

__all__ = [
    "CertificateError",
    "ClusterError",
    "ColdNotReadyError",
    "CorpusError",
    "ExitCode",
    "FileError",
    "FolderInUseError",
    "ListenError",
    "MapFileError",
    "NotConfirmedError",
    "NotReadyError",
    "SecondClusterError",
    "SettingsError",
    "TooOldError",
    "UnreachableError",
]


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


class SecondClusterError(ClusterError):
    """A node would serve as a cluster of its own. A restart does not help."""

    exit_code = ExitCode.USAGE
    reason = "SECOND_CLUSTER"


class NotConfirmedError(ClusterError):
    """The user did not confirm an irreversible operation."""

    exit_code = ExitCode.USAGE
    reason = "NOT_CONFIRMED"


class ColdNotReadyError(ClusterError):
    """A node cannot use the bucket for cold storage, or cannot take the recalled bodies."""

    reason = "COLD_NOT_READY"


class FolderInUseError(ClusterError):
    """Another local cluster is already running in this directory."""

    reason = "FOLDER_IN_USE"


class ListenError(ClusterError):
    """An address cannot be bound. The cause may be temporary, so systemd must retry the start."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "CANNOT_LISTEN"


class NotReadyError(ClusterError):
    """A process exited early, or the cluster did not become ready before the timeout."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "NOT_READY"
