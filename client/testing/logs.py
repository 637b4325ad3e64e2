"""Reads what the servers of a test kit have logged during one test."""

from __future__ import annotations

from pathlib import Path
from typing import Final

SHOWN_MAX_BYTES: Final = 4 * 1024


class ServerLogs:
    """The log files in a directory, from the positions that they have when this is created."""

    def __init__(self, directory: Path) -> None:
        self._offsets = {each: each.stat().st_size for each in sorted(directory.glob("*.log"))}

    def read_new(self) -> dict[str, str]:
        """Return the end of the new text by the name of each server that has logged any."""
        texts = {path.stem: _read_end(path, offset) for path, offset in self._offsets.items()}
        return {name: text for name, text in texts.items() if text}


def _read_end(path: Path, offset: int) -> str:
    try:
        with path.open("rb") as file:
            start = max(offset, path.stat().st_size - SHOWN_MAX_BYTES)
            file.seek(start)
            text = file.read(SHOWN_MAX_BYTES).decode(errors="replace")
    except FileNotFoundError:  # The kit has ended, and has deleted its logs.
        return ""
    return text if start == offset else f"...{text}"
