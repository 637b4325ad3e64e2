"""Check that written files are not accessible to other users of the machine."""

from __future__ import annotations

from pathlib import Path


def list_accessible_to_others(directory: Path) -> list[str]:
    """List the paths, from the directory down, that have group or other permissions."""
    paths = (directory, *directory.rglob("*"))
    return [f"{each} {each.stat().st_mode:o}" for each in paths if each.stat().st_mode & 0o077]
