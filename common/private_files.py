"""Creates files and directories that only their owner can access, for mail and its metadata."""

from __future__ import annotations

import errno
import itertools
import os
import secrets
import stat
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from mailraft.common import file_status

SYNC_THREADS = 16


def opener(path: str, flags: int) -> int:
    """Open a file as the `opener` of open(), creating it with mode 0600.

    The permissions of an existing file are not changed.
    """
    return os.open(path, flags, 0o600)


def make_directory(path: Path) -> None:
    """Create the directory and any missing parents durably, with mode 0700."""
    missing = list(
        itertools.takewhile(lambda each: not file_status.is_directory(each), (path, *path.parents))
    )
    for each in reversed(missing):
        each.mkdir(mode=0o700, exist_ok=True)
        sync_directory(each.parent)


def replace(
    path: Path, content: bytes, mode: int = 0o600, *, keep_permissions: bool = False
) -> None:
    """Create or replace a file atomically and durably. It never has wider permissions than `mode`.

    With `keep_permissions`, the file must exist, and it keeps its owner, group and mode instead.
    The name of the temporary file begins with a dot.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            if keep_permissions:
                previous = path.stat()
                os.fchown(file.fileno(), previous.st_uid, previous.st_gid)
                os.fchmod(file.fileno(), stat.S_IMODE(previous.st_mode))
            file.write(content)
            file.flush()
            # Otherwise a power failure could preserve the rename, but not the content.
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise
    sync_directory(path.parent)


def list_temporary_files(directory: Path) -> list[Path]:
    """Return the files of the calls of `replace` that are in progress or have been killed."""
    return list(directory.glob(".*." + "[0-9a-f]" * 16))


def remove_temporary_files(directory: Path) -> None:
    """Remove what a killed `replace` has left. No other process may be writing to the directory."""
    for each in list_temporary_files(directory):
        each.unlink()


def sync_directory(directory: Path) -> None:
    """Flush a directory to disk, so that changes to its entries survive a power failure."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_paths(paths: Iterable[Path]) -> None:
    """Flush files and directories concurrently, so that they share the commits of the journal.

    A path that no longer exists is skipped.
    """

    def sync(path: Path) -> None:
        with suppress(FileNotFoundError):
            descriptor = os.open(path, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    with ThreadPoolExecutor(SYNC_THREADS) as pool:
        list(pool.map(sync, paths))


def save_numbered_copy(path: Path) -> Path:
    """Copy a file to NAME.~N~, as `cp --backup=numbered` does, and return the copy's path."""
    candidates = (Path(f"{path}.~{number}~") for number in itertools.count(1))
    copy = next(each for each in candidates if not file_status.exists(each))
    replace(copy, path.read_bytes())
    return copy


def check_writable(directory: Path, *, create: bool = False) -> None:
    """Raise OSError unless files can be created in a directory. With `create`, it may be absent."""
    if create:
        directory = next(
            each for each in (directory, *directory.parents) if file_status.exists(each)
        )
    if not file_status.is_directory(directory):
        code = errno.ENOTDIR if file_status.exists(directory) else errno.ENOENT
    elif not os.access(directory, os.W_OK | os.X_OK):
        code = errno.EACCES
    else:
        return
    raise OSError(code, os.strerror(code), str(directory))
