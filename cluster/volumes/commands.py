"""The checks with which a command begins if it writes mail to local files.

Each function raises ClusterError, and does nothing unless the host requires encryption.
"""

from __future__ import annotations

from pathlib import Path

from mailraft.cluster.volumes.directories import MailDirectory
from mailraft.cluster.volumes.policy import load_command_policy


def check_temporary_files(scratch: Path | None = None) -> None:
    """Check the temporary directory, and the directory of the option --scratch."""
    directories = []
    if scratch is not None:
        directories.append(MailDirectory(scratch, "scratch directory", includes_entries=False))
    load_command_policy().enforce(directories)


def check_output_directory(path: Path, purpose: str) -> None:
    """Check a directory with everything in it, and the temporary directory."""
    load_command_policy().enforce([MailDirectory(path, purpose)])


def check_import_state(path: Path) -> None:
    """Check a state file, which may be a link, and the directory in which it is replaced."""
    load_command_policy().check(
        MailDirectory(each, "import state", includes_entries=False) for each in (path, path.parent)
    )


def list_store_directories(store: str, key_file: Path | None) -> list[MailDirectory]:
    """Return the directory of a backup store, unless it is a bucket or encrypts its own files."""
    if key_file is not None or "://" in store:
        return []
    return [MailDirectory(Path(store), "backup store")]


def check_backup_store(store: str, key_file: Path | None) -> None:
    """Check a store that will be written, and the temporary directory for loading its shards."""
    load_command_policy().enforce(list_store_directories(store, key_file))
