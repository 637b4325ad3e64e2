"""Names the directories to which each kind of process writes mail."""

from __future__ import annotations

from collections.abc import Mapping

from mailraft.cluster.process.settings import NodeSettings, ProcessSettings, RouterSettings
from mailraft.cluster.volumes.directories import MailDirectory, list_temporary_directories
from mailraft.cluster.volumes.policy import VolumePolicy


def get_policy(settings: ProcessSettings) -> VolumePolicy:
    return VolumePolicy(settings.require_encryption, settings.trusted_volumes)


def list_mail_directories(
    settings: ProcessSettings, environment: Mapping[str, str]
) -> list[MailDirectory]:
    """Return the directories that a process with these variables checks when it starts."""
    temporary = list_temporary_directories(environment) if _has_temporary_files(settings) else []
    return [*_list_data_directories(settings), *temporary]


def enforce_encryption(settings: ProcessSettings) -> None:
    """Raise ClusterError if this process must not start. Call it before any file is created."""
    get_policy(settings).enforce(
        _list_data_directories(settings), has_temporary_files=_has_temporary_files(settings)
    )


def _list_data_directories(settings: ProcessSettings) -> list[MailDirectory]:
    # A witness is no exception, because its Raft log has the recent messages.
    if isinstance(settings, NodeSettings):
        return [MailDirectory(settings.data_dir, "data directory")]
    return []


def _has_temporary_files(settings: ProcessSettings) -> bool:
    return not isinstance(settings, RouterSettings)
