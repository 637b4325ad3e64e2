"""Detects symbolic links through which an import would read files outside its source."""

from __future__ import annotations

from pathlib import Path

ESCAPES_DIRECTORY = "is a symbolic link that points outside its directory"


def escapes_directory(directory: Path, path: Path) -> bool:
    """Return whether a path resolves, through symbolic links, to a location outside a directory."""
    return not path.resolve().is_relative_to(directory.resolve())
