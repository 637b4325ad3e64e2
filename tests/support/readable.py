"""Check that written files are not accessible to other users of the machine."""

from __future__ import annotations

from pathlib import Path


def readable_by_others(folder: Path) -> list[str]:
    """List the paths, from the directory down, that have group or other permissions."""
    found = (folder, *folder.rglob("*"))
    return [f"{each} {each.stat().st_mode:o}" for each in found if each.stat().st_mode & 0o077]
