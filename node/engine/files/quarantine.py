"""Quarantines a damaged store, and keeps it until its data has been restored from peers.

The following paths are relative to the data directory:

- `damaged` describes the damage that was found. The next start quarantines the store.
- `quarantine/` holds the store as it was found, with its `damaged` file, until the repair is
  complete.
- `kept/TIMESTAMP/` holds a store in the same way, for shards that an operator forced to continue
  without a majority. Its data may exist nowhere else, so it stays until an operator discards it.

There is at most one quarantine. If a store is damaged again while it is being rebuilt, the disk
itself is probably failing, and an operator must act.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.files.watermark import sync_path

DAMAGED_FILE: Final = "damaged"
QUARANTINE_FOLDER: Final = "quarantine"
KEPT_FOLDER: Final = "kept"
UNFINISHED: Final = "new"  # A copy in progress, inside the `kept` directory.
GONE_FOLDER: Final = "quarantine.gone"  # A directory that is being removed.
# The names of the RocksDB directory in a store and in a checkpoint of a store.
DATABASES: Final = ("db", "db-copy")
REASON_BYTES_MAX: Final = 4096


@dataclass(frozen=True, slots=True)
class Aside:
    """A quarantined or kept store: its name in the data directory, its path and the reason."""

    name: str
    database: Path
    why: str


def mark(folder: Path, reason: str) -> None:
    """Durably mark the store as damaged, so that the next start quarantines it.

    If the store is already marked, the first reason is kept. Raises OSError if the marker cannot be
    written; the next start will then detect the damage itself.
    """
    if (folder / DAMAGED_FILE).exists():
        return
    fresh = folder / f"{DAMAGED_FILE}.new"
    with fresh.open("w", encoding="utf-8") as file:
        file.write(reason[:REASON_BYTES_MAX] + "\n")
        file.flush()
        os.fsync(file.fileno())
    fresh.replace(folder / DAMAGED_FILE)
    sync_path(folder)


def marked(folder: Path) -> str | None:
    """Return the reason why the store is marked as damaged, or None if it is not marked."""
    return _read(folder / DAMAGED_FILE)


def kept(folder: Path) -> str | None:
    """Return the reason for the current quarantine, or None if no repair is in progress."""
    return _read(folder / QUARANTINE_FOLDER / DAMAGED_FILE)


def set_aside(folder: Path, names: tuple[str, ...]) -> None:
    """Move the named entries of a data directory that is marked as damaged into quarantine.

    An interrupted call can be repeated to complete the move. Raises CorruptionError if a quarantine
    already exists, and OSError if the move fails.
    """
    kept_folder = folder / QUARANTINE_FOLDER
    before = kept(folder)
    if before is not None:
        raise CorruptionError(
            f"{folder} is damaged ({marked(folder)}), and earlier damage ({before}) has not "
            f"been repaired from its peers yet. Replace the disk and copy {kept_folder} to "
            "the new one, because it may be the best remaining copy. Alternatively, move "
            f"the other files in {folder} away and start the node again"
        )
    kept_folder.mkdir(mode=0o700, exist_ok=True)
    for name in names:
        if (folder / name).exists():
            (folder / name).replace(kept_folder / name)
    sync_path(kept_folder)
    # The marker is moved last, because its presence in the quarantine completes the move.
    (folder / DAMAGED_FILE).replace(kept_folder / DAMAGED_FILE)
    sync_path(kept_folder)
    sync_path(folder)


def keep_copy(folder: Path, reason: str, copy: Callable[[Path], None]) -> None:
    """Save a copy of the store in quarantine, before a part of the store is discarded.

    `copy` writes the copy to the given directory. Raises OSError, or any error of `copy`.
    """
    assert kept(folder) is None
    _copy_into(folder / QUARANTINE_FOLDER, reason, copy)


def aside(folder: Path) -> list[Aside]:
    """Return all complete quarantined and kept stores in a data directory."""
    found: list[Aside] = []
    for place in (folder / QUARANTINE_FOLDER, *_held(folder)):
        why = _read(place / DAMAGED_FILE)
        databases = [place / name for name in DATABASES if (place / name).exists()]
        if why is not None and databases:
            found.append(Aside(str(place.relative_to(folder)), databases[0], why))
    return found


def keep(folder: Path) -> str:
    """Keep the quarantined store until an operator discards it, and return its new name.

    Raises OSError.
    """
    place = _next(folder)
    (folder / QUARANTINE_FOLDER).replace(place)
    for path in (place.parent, folder):
        sync_path(path)
    return str(place.relative_to(folder))


def add_copy(folder: Path, reason: str, copy: Callable[[Path], None]) -> str:
    """Save a copy of the store that stays until an operator discards it, and return its name."""
    place = _next(folder)
    unfinished = place.with_name(UNFINISHED)
    _copy_into(unfinished, reason, copy)
    unfinished.replace(place)
    sync_path(place.parent)
    return str(place.relative_to(folder))


def held(folder: Path) -> list[str]:
    """Return the names of the stores that stay until an operator discards them."""
    return [each.name for each in aside(folder) if each.name != QUARANTINE_FOLDER]


def drop_held(folder: Path, names: Iterable[str]) -> None:
    """Delete the named kept stores, ignoring names that no longer exist.

    The call blocks on the disk, and raises OSError.
    """
    gone = folder / GONE_FOLDER
    for name in set(names) & set(held(folder)):
        shutil.rmtree(gone, ignore_errors=True)
        (folder / name).replace(gone)
        shutil.rmtree(gone, ignore_errors=True)


def clear(folder: Path) -> None:
    """At startup, remove the remains of a deletion or copy that the last process did not finish."""
    for name in (GONE_FOLDER, f"{KEPT_FOLDER}/{UNFINISHED}"):
        shutil.rmtree(folder / name, ignore_errors=True)


def drop(folder: Path) -> None:
    """Delete the quarantined store after its repair. Blocks on the disk, and raises OSError."""
    gone = folder / GONE_FOLDER
    shutil.rmtree(gone, ignore_errors=True)
    (folder / QUARANTINE_FOLDER).replace(gone)
    shutil.rmtree(gone, ignore_errors=True)


def _copy_into(place: Path, reason: str, copy: Callable[[Path], None]) -> None:
    shutil.rmtree(place, ignore_errors=True)  # Remove the remains of an interrupted attempt.
    place.mkdir(mode=0o700)
    copy(place)
    file = place / DAMAGED_FILE
    file.write_text(reason[:REASON_BYTES_MAX] + "\n", encoding="utf-8")
    for path in (file, place, place.parent):
        sync_path(path)


def _held(folder: Path) -> list[Path]:
    """Return the directories of the kept stores, oldest first."""
    return sorted(each for each in (folder / KEPT_FOLDER).glob("*") if each.name != UNFINISHED)


def _next(folder: Path) -> Path:
    """Return the path for a new kept store, named after the current time."""
    kept_folder = folder / KEPT_FOLDER
    if not kept_folder.exists():
        kept_folder.mkdir(mode=0o700)
        sync_path(folder)
    now = f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}"[:-3]
    return kept_folder / now


def _read(path: Path) -> str | None:
    try:
        return path.read_text("utf-8", errors="replace").strip()
    except FileNotFoundError:
        return None
