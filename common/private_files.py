"""Creates files and directories that only their owner can access, for mail and its metadata."""

from __future__ import annotations

import errno
import itertools
import os
from pathlib import Path


def opener(path: str, flags: int) -> int:
    """Open a file as the `opener` of open(), creating it with mode 0600.

    The permissions of an existing file are not changed.
    """
    return os.open(path, flags, 0o600)


def make_directory(path: Path) -> None:
    """Create the directory and any missing parents with mode 0700."""
    for each in (*reversed(path.parents), path):
        if not each.is_dir():
            each.mkdir(mode=0o700, exist_ok=True)


def replace(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Create or replace a file atomically. It never has wider permissions than `mode`."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.unlink(missing_ok=True)
    try:
        with os.fdopen(
            os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb"
        ) as file:
            file.write(content)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def save_numbered_copy(path: Path) -> Path:
    """Copy a file to NAME.~N~, as `cp --backup=numbered` does, and return the copy's path."""
    candidates = (Path(f"{path}.~{number}~") for number in itertools.count(1))
    copy = next(each for each in candidates if not each.exists())
    replace(copy, path.read_bytes())
    return copy


def check_writable(directory: Path, *, create: bool = False) -> None:
    """Raise OSError unless files can be created in a directory. With `create`, it may be absent."""
    if create:
        directory = next(each for each in (directory, *directory.parents) if each.exists())
    if not directory.is_dir():
        code = errno.ENOTDIR if directory.exists() else errno.ENOENT
    elif not os.access(directory, os.W_OK | os.X_OK):
        code = errno.EACCES
    else:
        return
    raise OSError(code, os.strerror(code), str(directory))
