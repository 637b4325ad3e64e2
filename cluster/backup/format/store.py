"""The storage interface for backups, and its implementation on a local directory.

`mailraft.cluster.backup.stores` has the implementations for buckets and for encryption.

The interface blocks, because an asynchronous one would spread through the synchronous replay code.
Asynchronous callers make their requests in threads.
"""

from __future__ import annotations

import errno
import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from mailraft.cluster.backup.format.envelope import DamagedBackupError
from mailraft.cluster.errors import ClusterError, ExitCode
from mailraft.common import file_status, private_files

_HIDDEN = "."  # The name prefix of temporary files and of the lock file.
ENCRYPTION_MARKER = "encryption"  # This file exists only in an encrypted store.
# A temporary file of this age belongs to no running write.
TEMPORARY_AGE_S_MAX = 3600


class StoreBusyError(ClusterError):
    """Another process holds the lock of the backup store."""

    reason = "BACKUP_STORE_BUSY"

    @classmethod
    def for_changed_file(cls, name: str) -> StoreBusyError:
        return cls(f"another process has changed {name}", "run the command again")


class NotStoredError(ClusterError):
    """A backup file is missing from the store."""

    reason = "BACKUP_DAMAGED"

    @classmethod
    def for_file(cls, name: str) -> NotStoredError:
        return cls(f"{name} is missing", "check the backup store: mailraft backup verify")


class StoreUnavailableError(ClusterError):
    """The server of the backup store does not respond."""

    exit_code = ExitCode.UNAVAILABLE
    reason = "BACKUP_STORE_UNAVAILABLE"


class NoStoreError(ClusterError):
    """The backup store's directory or bucket does not exist."""

    exit_code = ExitCode.USAGE
    reason = "NO_BACKUP_STORE"


@dataclass(frozen=True, slots=True)
class BackupReservation:
    """An unfinished backup, whose parent and chunks a prune must keep."""

    name: str  # The name of its manifest.
    parent_tag: str  # The result of `compute_tag` for the manifest that it builds on.


class BackupStore(Protocol):
    """A store of backup files, named by slash-separated paths.

    Writes are atomic, and a file changes only if it is written again.
    """

    is_remote: bool  # Whether a call waits for the network, and so must not run on an event loop.
    is_content_addressed: bool  # Whether a new chunk is named after the hash of its contents.

    def put(self, name: str, data: bytes) -> None:
        """Write a file durably, replacing any existing one."""

    def update(self, name: str, change: Callable[[bytes], bytes]) -> None:
        """Replace the contents of a file with the result of `change`, while holding the lock.

        Raises NotStoredError, or StoreBusyError if the lock is lost or the file changes meanwhile.
        """

    def get(self, name: str, size_bytes: int | None = None) -> bytes:
        """Return the contents of a file, or its first `size_bytes`. Raises NotStoredError."""

    def has(self, name: str) -> bool: ...

    def has_current_key(self, name: str) -> bool:
        """Return False if the file is encrypted with a key other than that of new files."""

    def list(self, prefix: str) -> Iterator[tuple[str, int]]:
        """Yield the name and size in bytes of each file whose name starts with `prefix`, sorted."""

    def delete(self, *names: str) -> None:
        """Delete those of the files that exist durably, in any order."""

    def lock(self, *, dry_run: bool = False) -> AbstractContextManager[None]:
        """Lock the store against concurrent backups and prunes.

        Raises StoreBusyError if it is locked. A dry run writes nothing, so it may only check that.
        """

    def confirm_lock(self) -> None:
        """Raise StoreBusyError if another process has held the lock since it was acquired."""

    def reserve(self, reservation: BackupReservation) -> AbstractContextManager[None]:
        """Protect a backup that is written in the block, even if the caller loses the lock."""

    def collect_reservations(self, *, dry_run: bool = False) -> Sequence[BackupReservation]:
        """Return the unfinished backups that may still complete, and cancel the abandoned ones."""


def _walk(start: Path) -> Iterator[Path]:
    """Yield the files below a directory. Unlike rglob, this never skips what it cannot read."""

    def fail_unless_absent(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            raise error

    for directory, _, names in os.walk(start, onerror=fail_unless_absent):
        for name in names:
            yield Path(directory, name)


class DirectoryStore:
    """A BackupStore in a directory of the file system.

    Its lock lasts as long as the process that holds it, so it needs no reservations.
    """

    is_remote = False
    is_content_addressed = True

    def __init__(self, path: Path, *, create: bool = False) -> None:
        """Open the store, creating its directory if `create` is set.

        Raises NoStoreError if it is missing.
        """
        self._root = path
        if create:
            private_files.make_directory(path)
            self._sync_directories()
        elif not file_status.is_directory(path):
            raise NoStoreError(
                f"{path} is not a directory", "specify the backup directory with --store"
            )

    def put(self, name: str, data: bytes) -> None:
        path = self._root / name
        private_files.make_directory(path.parent)
        try:
            private_files.replace(path, data)
        except OSError as error:  # The error of a write, such as a full disk, names no file.
            raise OSError(error.errno, error.strerror, str(path)) from error

    def update(self, name: str, change: Callable[[bytes], bytes]) -> None:
        self.put(name, change(self.get(name)))

    def get(self, name: str, size_bytes: int | None = None) -> bytes:
        try:
            with (self._root / name).open("rb") as file:
                return file.read(size_bytes)
        except FileNotFoundError:
            raise NotStoredError.for_file(name) from None
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            raise DamagedBackupError(f"{name} cannot be read: {error.strerror}") from error

    def has(self, name: str) -> bool:
        return file_status.is_file(self._root / name)

    def has_current_key(self, name: str) -> bool:
        return True

    def list(self, prefix: str) -> Iterator[tuple[str, int]]:
        start = self._root / prefix.rpartition("/")[0]
        for path in sorted(_walk(start)):
            name = path.relative_to(self._root).as_posix()
            if (
                name.startswith(prefix)
                and file_status.is_file(path)
                and not path.name.startswith(_HIDDEN)
            ):
                yield name, path.stat().st_size

    def delete(self, *names: str) -> None:
        for name in names:
            (self._root / name).unlink(missing_ok=True)
        # A pruned manifest must not return after a power failure, when its chunks are gone.
        for directory in {(self._root / name).parent for name in names}:
            with suppress(FileNotFoundError):
                private_files.sync_directory(directory)

    def confirm_lock(self) -> None:
        pass

    def reserve(self, reservation: BackupReservation) -> AbstractContextManager[None]:
        return nullcontext()

    def collect_reservations(self, *, dry_run: bool = False) -> Sequence[BackupReservation]:
        return ()

    @contextmanager
    def lock(self, *, dry_run: bool = False) -> Iterator[None]:
        path = self._root / f"{_HIDDEN}lock"
        if dry_run and not file_status.exists(path):
            yield
            return
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StoreBusyError(
                    "another backup or prune is using this backup store",
                    "wait until it has finished",
                ) from None
            if not dry_run:
                self._remove_temporary_files()
                self._sync_directories()
            yield
        finally:
            os.close(descriptor)

    def _remove_temporary_files(self) -> None:
        """Remove the files that killed writes have left, because they may contain mail.

        The log is archived without the lock, so a recent file may still be in use.
        """
        for directory in self._list_directories():
            with suppress(PermissionError):
                for path in private_files.list_temporary_files(directory):
                    with suppress(FileNotFoundError):
                        if abs(time.time() - path.stat().st_mtime) > TEMPORARY_AGE_S_MAX:
                            path.unlink()

    def _list_directories(self) -> Sequence[Path]:
        patterns = ("*/", "chunks/*/", "replaced/*/", "clusters/*/", "clusters/*/*/")
        return [self._root, *(path for pattern in patterns for path in self._root.glob(pattern))]

    def _sync_directories(self) -> None:
        """Make the files durable that a process has renamed into place just before it was killed.

        A backup reuses such a chunk, a prune trusts such a manifest, and the nodes compact their
        logs through such a segment.
        """
        for directory in self._list_directories():
            # This process cannot rely on the files in a directory that it cannot read.
            with suppress(PermissionError):
                private_files.sync_directory(directory)
