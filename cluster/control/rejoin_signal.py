"""The file that tells a starting node that its data directory is an old copy."""

from __future__ import annotations

from pathlib import Path

from mailraft.common import file_status, private_files

FILE_NAME = "rejoin.signal"


def create(directory: Path) -> None:
    """Create the file durably. The node never reads it, so its owner does not matter."""
    private_files.replace(directory / FILE_NAME, b"", 0o644)


def is_set(directory: Path) -> bool:
    """Return whether a data directory has the file."""
    return file_status.exists(directory / FILE_NAME)


def clear(directory: Path) -> None:
    """Remove the file durably."""
    (directory / FILE_NAME).unlink()
    private_files.sync_directory(directory)
