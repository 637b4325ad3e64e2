"""The lock that keeps two processes from using the same directory."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from mailraft.cluster.errors import FolderInUseError
from mailraft.common import private_files


@contextmanager
def lock_directory(directory: Path, conflict_message: str) -> Iterator[None]:
    """Create and lock a directory. Raises FolderInUseError if it is already locked."""
    private_files.make_directory(directory)
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise FolderInUseError(conflict_message) from None
        yield
    finally:
        os.close(descriptor)
