"""Creates a node's data directory durably, locks it, and checks its owner and its manifest."""

from __future__ import annotations

import fcntl
import os
import weakref
from pathlib import Path

from mailraft.common import file_status
from mailraft.node.engine import log_blocks
from mailraft.node.engine.errors import (
    FileDamagedError,
    StoreLockedError,
    WrongClusterDirectoryError,
    WrongNodeError,
)
from mailraft.node.engine.files.watermark import sync_path
from mailraft.node.engine.records import StoreIdentity


class DatabaseLock:
    """Locks the directory of a database, because RocksDB's lock is void once LOCK is deleted."""

    def __init__(self, database: Path, *, is_shared: bool = False) -> None:
        """Acquire the lock, which readers may share. Raises StoreLockedError or OSError."""
        mode = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
        self._descriptor = os.open(database, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._close = weakref.finalize(self, os.close, self._descriptor)
        try:
            fcntl.flock(self._descriptor, mode | fcntl.LOCK_NB)
        except BlockingIOError:
            self._close()
            raise build_locked_error(database) from None

    def release(self) -> None:
        if self._close.alive:
            # A child process that is being started shares the descriptor for a moment.
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)
            self._close()


def build_locked_error(database: Path) -> StoreLockedError:
    return StoreLockedError(
        f"{database} is in use: another process (or an unfinished scan in this one) has it "
        "open. Stop the other mailraft node, or give this node its own data directory"
    )


def check_not_in_use(database: Path) -> None:
    """Raise StoreLockedError if a database is open for writing."""
    if file_status.exists(database):
        DatabaseLock(database).release()


def make_directory(path: Path) -> None:
    """Create a directory and its parents, and sync them so that they survive a power failure."""
    if not file_status.exists(path):
        make_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        sync_path(path.parent)


def check_manifest(database: Path) -> None:
    """Raise FileDamagedError for manifest corruption that RocksDB would not detect.

    RocksDB treats a record with a corrupt length as a partial write at the end of the manifest, and
    silently forgets the tables listed after it.
    """
    try:
        name = (database / "CURRENT").read_text("ascii").strip()
        data = (database / name).read_bytes()
    except OSError, ValueError:
        return  # Either the directory is new, or RocksDB will report the problem itself.
    block = log_blocks.find_damaged_block(data)
    if block is not None:
        raise FileDamagedError(
            f"{database / name}: a record is damaged in the block at offset {block}"
        )


def check_identity(stored: StoreIdentity, expected: StoreIdentity, location: str) -> None:
    """Raise WrongClusterError or WrongNodeError unless the stored identity is the expected one."""
    if stored.cluster_id != expected.cluster_id:
        raise WrongClusterDirectoryError(
            f"{location} belongs to cluster {stored.cluster_id!r} (node {stored.node}), not to "
            f"{expected.cluster_id!r}. Configure this node with its own data directory, or "
            "with an empty one"
        )
    if stored.node != expected.node:
        raise WrongNodeError(
            f"{location} belongs to node {stored.node} of this cluster, not to node "
            f"{expected.node}. Using one data directory for two node numbers would lose "
            "acknowledged mail: correct the node number or the data directory"
        )
