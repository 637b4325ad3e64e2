"""Detects symbolic links that lead out of an import's source, or to nothing."""

from __future__ import annotations

import errno
from pathlib import Path

from mailraft.common.file_status import exists, is_symlink

ESCAPES_DIRECTORY = "is a symbolic link that points outside its directory"
DANGLING = "is a symbolic link whose target is missing"


def escapes_directory(directory: Path, path: Path) -> bool:
    """Return whether a path resolves, through symbolic links, to a location outside a directory."""
    return not path.resolve().is_relative_to(directory.resolve())


def is_absent(path: Path) -> bool:
    """Return whether there is certainly nothing at a path, or raise OSError if that is unknown.

    A dangling link is an error, because its target may be on a volume that is not mounted.
    """
    for each in (path, *path.parents):
        if exists(each):
            return each != path
        if is_symlink(each):
            raise OSError(errno.ENOLINK, f"{each.name} {DANGLING}", str(path))
    return True
