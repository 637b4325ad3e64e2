"""Saves the progress of the scrub in the data directory, so that a pass resumes after a restart.

The position within a pass has its own file, because earlier releases would discard a state with
unknown fields. Nothing is synced, because losing either file only repeats some checks.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import google_crc32c

from mailraft.node.engine.files.scrub_files import FileFingerprint
from mailraft.node.repair.rebuild import SCRUB_FILE

log = logging.getLogger(__name__)

POSITION_FILE = "scrub-position.json"
_UNREADABLE = (OSError, ValueError, TypeError, AttributeError)


@dataclass(slots=True)
class ScrubState:
    """The progress and history of the scrub, saved across restarts.

    Times are milliseconds since the Unix epoch. The field names are JSON keys on disk.
    """

    begun_ms: int = 0
    completed_ms: int = 0  # The end of the last complete pass, or 0 if there was none.
    completed_bytes: int = 0  # The bytes read by the last complete pass.
    read_bytes: int = 0  # The bytes read by the pass in progress.
    passes: int = 0  # The number of completed passes.
    errors: int = 0  # The errors found since the data directory was created.
    # The pass has checked all groups below this one; -1 means that it has not finished the files.
    group: int = -1
    files: dict[str, FileFingerprint] = field(default_factory=dict)


@dataclass(slots=True)
class ScrubPosition:
    """The last file or row that a pass has checked. The field names are JSON keys on disk."""

    begun_ms: int = 0  # The start of the pass, or 0 if none is in progress.
    file: str = ""  # The name of a database file. These are checked in the order of their names.
    has_new_tables: bool = False
    group: int = -1
    section: int = 0  # 0 stands for the group's bodies, and 1 for its state.
    key: str = ""  # In hexadecimal.


def save(directory: Path, state: ScrubState, position: ScrubPosition) -> None:
    """Save the progress. The time grows with the number of files, so call this in a thread."""
    # Unlike json.dumps, this encoder lets the event loop's thread run in between.
    encoder = json.JSONEncoder()
    try:
        _write(directory / SCRUB_FILE, encoder.iterencode(asdict(state)))
        _write(directory / POSITION_FILE, encoder.iterencode(asdict(position)))
    except OSError as error:
        log.warning("cannot save the progress of the scrub: %s", error.strerror)


def load(path: Path) -> ScrubState:
    """Load the saved scrub state, or return a new one if the file is missing or damaged."""
    try:
        state = ScrubState(**_read(path))
        state.files = {name: FileFingerprint(**values) for name, values in state.files.items()}  # type: ignore[arg-type]
    except FileNotFoundError:
        return ScrubState()
    except _UNREADABLE as error:
        log.warning("ignoring %s, so the scrub starts from the beginning: %s", path, error)
        return ScrubState()
    return state


def load_position(directory: Path, state: ScrubState) -> ScrubPosition:
    """Load the position within the unfinished pass of `state`, or return an empty position."""
    if state.group >= 0 or state.completed_ms < state.begun_ms:
        with suppress(*_UNREADABLE):
            position = ScrubPosition(**_read(directory / POSITION_FILE))
            if position.begun_ms == state.begun_ms:
                return position
        return ScrubPosition(state.begun_ms)
    return ScrubPosition()


def _write(path: Path, parts: Iterable[str]) -> None:
    text, temporary = "".join(parts), path.with_name(f"{path.name}.new")
    temporary.write_text(f"{text}\n{_checksum(text)}\n", encoding="ascii")
    temporary.replace(path)


def _read(path: Path) -> Any:
    text, checksum = path.read_text("ascii").splitlines()
    if checksum != _checksum(text):
        raise ValueError("its checksum does not match")
    return json.loads(text)


def _checksum(text: str) -> str:
    return f"{google_crc32c.value(text.encode()):08x}"
