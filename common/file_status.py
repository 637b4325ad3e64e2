"""Tests for files and lists directories, without taking an unreadable path for a missing one.

`os.path.exists` and `Path.glob` ignore a denied permission, and `Path.exists` and
its siblings ignore every error. These functions raise OSError if they cannot tell.
"""

from __future__ import annotations

import stat
from fnmatch import fnmatchcase
from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether a path exists. A symbolic link counts only if its target exists."""
    return _read_mode(path) != 0


def is_directory(path: Path) -> bool:
    """Return whether a path is a directory, or a symbolic link to one."""
    return stat.S_ISDIR(_read_mode(path))


def is_file(path: Path) -> bool:
    """Return whether a path is a regular file, or a symbolic link to one."""
    return stat.S_ISREG(_read_mode(path))


def is_symlink(path: Path) -> bool:
    """Return whether a path is a symbolic link, whether or not its target exists."""
    return stat.S_ISLNK(_read_mode(path, follow_symlinks=False))


def list_matching(directory: Path, pattern: str) -> list[Path]:
    """Return the sorted entries whose names match a shell pattern. A missing directory has none."""
    if not is_directory(directory):
        return []
    return sorted(each for each in directory.iterdir() if fnmatchcase(each.name, pattern))


def _read_mode(path: Path, *, follow_symlinks: bool = True) -> int:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except FileNotFoundError, NotADirectoryError:
        return 0
