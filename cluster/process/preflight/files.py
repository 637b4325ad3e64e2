"""Checks that a process can write its data directory, its audit log and its Unix sockets."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from mailraft.cluster.errors import SettingsError
from mailraft.common import file_status

# systemd creates this directory only while the gateway's unit runs (RuntimeDirectory).
RUNTIME_DIRECTORY = Path("/run/mailraft")
# systemd creates these directories before each start (LogsDirectory).
LOGS_DIRECTORY, WEB_LOGS_DIRECTORY = Path("/var/log/mailraft"), Path("/var/log/mailraft-web")
SOCKET_PATH_MAX_BYTES = 107  # sun_path without its terminating NUL


def check_data_directory(directory: Path, cluster_id: str, node: int) -> None:
    """Raise SettingsError unless a node can open this data directory, or create it."""
    from mailraft.node.engine import errors
    from mailraft.node.engine.files.data_directory import check_identity
    from mailraft.node.engine.files.kept_store import KeptStore, link_database
    from mailraft.node.engine.records import StoreIdentity
    from mailraft.node.engine.store import DATABASE_DIRECTORY, WATERMARK_FILE

    database = directory / DATABASE_DIRECTORY
    _check_writable("data_dir", directory)
    _check_writable("data_dir", database)
    # A node that root has started once leaves files that its own user cannot open.
    for path in (directory / WATERMARK_FILE, *database.glob("*")):
        if not os.access(path, os.R_OK | os.W_OK) and file_status.exists(path):
            raise SettingsError(
                f"bad setting data_dir: {path} is not writable by this user",
                f"make the user of the process the owner of everything in {directory}",
            )
    if not file_status.exists(database / "CURRENT"):
        return
    try:
        with link_database(database) as links, closing(KeptStore(links)) as store:
            if (owner := store.read_identity()) is not None:
                check_identity(owner, StoreIdentity(cluster_id, node), str(directory))
    except (
        errors.WrongClusterDirectoryError,
        errors.WrongNodeError,
        errors.UnknownRecordFormatError,
    ) as error:
        raise SettingsError(f"bad setting data_dir: {error}") from error
    except errors.EngineError, OSError:
        # A running node may delete a file while it is being read, and a node with a damaged store
        # starts and rebuilds the store from its peers.
        pass


def check_audit_file(path: Path, data_directory: Path | None) -> None:
    """Raise SettingsError unless lines can be appended to the audit log.

    A process creates the file but not its directory, except that a node creates `data_directory`.
    """
    if not os.path.exists(path):  # noqa: PTH110  # Path.exists raises PermissionError
        _check_writable("audit_file", path.parent)
    if file_status.is_directory(path):
        raise SettingsError(f"bad setting audit_file: {path} is a directory")
    if file_status.exists(path) and not os.access(path, os.W_OK):
        raise SettingsError(f"bad setting audit_file: {path} is not writable by this user")
    created = (
        LOGS_DIRECTORY,
        WEB_LOGS_DIRECTORY,
        *((data_directory, *data_directory.parents) if data_directory else ()),
    )
    if not file_status.exists(path.parent) and path.parent not in created:
        raise SettingsError(f"bad setting audit_file: the directory {path.parent} does not exist")


def _check_writable(name: str, directory: Path) -> None:
    """Raise SettingsError unless the directory is writable or can be created."""
    # Path.exists would raise PermissionError.
    existing = next(filter(os.path.exists, (directory, *directory.absolute().parents)))
    if not file_status.is_directory(existing):
        raise SettingsError(f"bad setting {name}: {existing} is not a directory")
    if not os.access(existing, os.W_OK | os.X_OK):
        raise SettingsError(f"bad setting {name}: {existing} is not writable by this user")


def check_socket_path(name: str, path: Path) -> None:
    """Raise SettingsError unless a Unix socket can be created at the path."""
    if len(os.fsencode(path)) > SOCKET_PATH_MAX_BYTES:
        raise SettingsError(
            f"bad setting {name}: a socket path is limited to {SOCKET_PATH_MAX_BYTES} bytes"
        )
    if not os.path.exists(path.parent):  # noqa: PTH110  # Path.exists raises PermissionError
        if path.parent == RUNTIME_DIRECTORY:
            return
        raise SettingsError(f"bad setting {name}: the directory {path.parent} does not exist")
    _check_writable(name, path.parent)
    if file_status.exists(path) and not path.is_socket():
        raise SettingsError(f"bad setting {name}: {path} exists and is not a socket")
