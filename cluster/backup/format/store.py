"""The storage interface for backups, and its implementation on a local directory.

The interface is small enough to be implemented on an object store too.
"""

from __future__ import annotations

import fcntl
import os
import secrets
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Protocol

from mailraft.cluster import private_files
from mailraft.cluster.errors import ClusterError, ExitCode

_HIDDEN = "."  # The name prefix of temporary files and of the lock file.


class StoreBusyError(ClusterError):
    """Another process holds the lock of the backup store."""

    reason = "BACKUP_STORE_BUSY"


class NotStoredError(ClusterError):
    """A backup file is missing from the store."""

    reason = "BACKUP_DAMAGED"


class NoStoreError(ClusterError):
    """The backup store's directory does not exist."""

    exit_code = ExitCode.USAGE
    reason = "NO_BACKUP_STORE"


class BackupStore(Protocol):
    """A store of backup files, named by slash-separated paths.

    Writes are atomic, and a file changes only if it is written again.
    """

    def put(self, name: str, data: bytes) -> None:
        """Write a file durably, replacing any existing one."""

    def get(self, name: str) -> bytes:
        """Return the contents of a file. Raises NotStoredError if it is missing."""

    def has(self, name: str) -> bool: ...

    def list(self, prefix: str) -> Iterator[tuple[str, int]]:
        """Yield the name and size in bytes of each file whose name starts with `prefix`, sorted."""

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""

    def lock(self) -> AbstractContextManager[None]:
        """Lock the store against concurrent backups and prunes.

        Raises StoreBusyError if it is locked.
        """


class DirectoryStore:
    """A BackupStore in a directory of the file system."""

    def __init__(self, path: Path, *, create: bool = False) -> None:
        """Open the store, creating its directory if `create` is set.

        Raises NoStoreError if it is missing.
        """
        self._root = path
        if create:
            _make_directory(path)
        elif not path.is_dir():
            raise NoStoreError(
                f"{path} is not a directory", "specify the backup directory with --store"
            )

    def put(self, name: str, data: bytes) -> None:
        path = self._root / name
        _make_directory(path.parent)
        partial = path.parent / f"{_HIDDEN}{secrets.token_hex(8)}"
        try:
            with open(partial, "wb", opener=private_files.opener) as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(path)
        except BaseException:
            partial.unlink(missing_ok=True)
            raise
        _sync_directory(path.parent)

    def get(self, name: str) -> bytes:
        try:
            return (self._root / name).read_bytes()
        except FileNotFoundError:
            raise NotStoredError(
                f"{name} is missing", "check the backup store: mailraft backup verify"
            ) from None

    def has(self, name: str) -> bool:
        return (self._root / name).is_file()

    def list(self, prefix: str) -> Iterator[tuple[str, int]]:
        start = self._root / prefix.rpartition("/")[0]
        for path in sorted(start.rglob("*")):
            name = path.relative_to(self._root).as_posix()
            if name.startswith(prefix) and path.is_file() and not path.name.startswith(_HIDDEN):
                yield name, path.stat().st_size

    def delete(self, name: str) -> None:
        (self._root / name).unlink(missing_ok=True)

    @contextmanager
    def lock(self) -> Iterator[None]:
        descriptor = os.open(self._root / f"{_HIDDEN}lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StoreBusyError(
                    "another backup or prune is using this backup store",
                    "wait until it has finished",
                ) from None
            yield
        finally:
            os.close(descriptor)


def _make_directory(path: Path) -> None:
    """Create a directory and its parents, and sync them so that they survive a power failure."""
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        _sync_directory(path.parent)


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
