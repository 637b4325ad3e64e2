"""Searches the files of a running node for the remains of deleted data."""

from contextlib import suppress
from pathlib import Path


def find_files_with(directory: Path, *markers: bytes) -> list[Path]:
    """Return the files that contain any of the markers, which must be incompressible."""
    found = []
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            content = path.read_bytes()
            if any(each in content for each in markers):
                found.append(path)
    return found
