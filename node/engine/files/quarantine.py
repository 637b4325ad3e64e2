"""Quarantines a damaged store, and keeps it until its data has been restored from peers.

The following paths are relative to the data directory:

- `damaged` describes damage that cannot be repaired in place. The next start gives up the lost
  tables (see lost_files.py), or the whole store if none are recorded.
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

from mailraft.common import file_status
from mailraft.node.engine.errors import CorruptionError
from mailraft.node.engine.files import sectors
from mailraft.node.engine.files.watermark import sync_path

DAMAGED_FILE: Final = "damaged"
QUARANTINE_DIRECTORY: Final = "quarantine"
KEPT_DIRECTORY: Final = "kept"
UNFINISHED: Final = "new"  # A copy in progress, inside the `kept` directory.
DELETING_DIRECTORY: Final = "quarantine.gone"  # A directory that is being removed.
# The names of the RocksDB directory in a store and in a checkpoint of a store.
DATABASES: Final = ("db", "db-copy")
REASON_BYTES_MAX: Final = 4096
# With this reason, the store is still in use, and the quarantine only keeps its damaged log.
LOST_WRITES_REASON: Final = "the store has lost writes, because its write-ahead log is damaged"


@dataclass(frozen=True, slots=True)
class RetainedStore:
    """A quarantined or kept store: its name in the data directory, its path and the reason."""

    name: str
    database: Path
    reason: str


def mark_damaged(directory: Path, reason: str) -> None:
    """Durably mark the store as damaged, so that the next start quarantines it.

    If the store is already marked, the first reason is kept. Raises OSError if the marker cannot be
    written; the next start will then detect the damage itself.
    """
    if file_status.exists(directory / DAMAGED_FILE):
        return
    temporary = directory / f"{DAMAGED_FILE}.new"
    with temporary.open("w", encoding="utf-8") as file:
        file.write(reason[:REASON_BYTES_MAX] + "\n")
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(directory / DAMAGED_FILE)
    sync_path(directory)


def read_damage_marker(directory: Path) -> str | None:
    """Return the reason why the store is marked as damaged, or None if it is not marked."""
    return _read(directory / DAMAGED_FILE)


def read_reason(directory: Path) -> str | None:
    """Return the reason for the current quarantine, or None if no repair is in progress."""
    return _read(directory / QUARANTINE_DIRECTORY / DAMAGED_FILE)


def remove_damage_marker(directory: Path) -> None:
    """Durably record that the damaged part of the store has been given up. Raises OSError."""
    (directory / DAMAGED_FILE).unlink()
    sync_path(directory)


def build_repeated_damage_error(directory: Path, reason: str, earlier: str) -> CorruptionError:
    """Return the error for a store that does not open while an earlier one is in quarantine."""
    return CorruptionError(
        f"{directory} is damaged ({reason}), and earlier damage ({earlier}) has not been "
        "repaired from its peers yet. Replace the disk and copy "
        f"{directory / QUARANTINE_DIRECTORY} to the new one, because it may be the best "
        f"remaining copy. Alternatively, move the other files in {directory} away and "
        "start the node again"
    )


def move_to_quarantine(directory: Path, names: tuple[str, ...]) -> None:
    """Move the named entries of a data directory that is marked as damaged into quarantine.

    An interrupted call can be repeated to complete the move. Raises CorruptionError if a quarantine
    already exists, and OSError if the move fails.
    """
    target_directory = directory / QUARANTINE_DIRECTORY
    earlier_reason = read_reason(directory)
    if earlier_reason is not None:
        reason = read_damage_marker(directory) or ""
        raise build_repeated_damage_error(directory, reason, earlier_reason)
    target_directory.mkdir(mode=0o700, exist_ok=True)
    for name in names:
        if file_status.exists(directory / name):
            (directory / name).replace(target_directory / name)
    sync_path(target_directory)
    # The marker is moved last, because its presence in the quarantine completes the move.
    (directory / DAMAGED_FILE).replace(target_directory / DAMAGED_FILE)
    sync_path(target_directory)
    sync_path(directory)


def copy_to_quarantine(directory: Path, reason: str, copy: Callable[[Path], None]) -> None:
    """Save a copy of the store in quarantine, before a part of the store is discarded.

    `copy` writes the copy to the given directory. Raises OSError, or any error of `copy`.
    """
    assert read_reason(directory) is None
    _copy_into(directory / QUARANTINE_DIRECTORY, reason, copy)


def list_retained(directory: Path) -> list[RetainedStore]:
    """Return all complete quarantined and kept stores in a data directory."""
    stores: list[RetainedStore] = []
    for store_path in (directory / QUARANTINE_DIRECTORY, *_list_kept_paths(directory)):
        reason = _read(store_path / DAMAGED_FILE)
        databases = [
            store_path / name for name in DATABASES if file_status.exists(store_path / name)
        ]
        if reason is not None and databases:
            stores.append(
                RetainedStore(str(store_path.relative_to(directory)), databases[0], reason)
            )
    return stores


def measure_bytes(directory: Path) -> int:
    """Return the size of the files in quarantine. Blocks on the disk, and raises OSError."""
    paths = (directory / QUARANTINE_DIRECTORY).glob("*/*")
    return sum(each.stat().st_size for each in paths)


def keep_quarantined(directory: Path) -> str:
    """Keep the quarantined store until an operator discards it, and return its new name.

    Raises OSError.
    """
    store_path = _new_kept_path(directory)
    (directory / QUARANTINE_DIRECTORY).replace(store_path)
    for path in (store_path.parent, directory):
        sync_path(path)
    return str(store_path.relative_to(directory))


def add_kept_copy(directory: Path, reason: str, copy: Callable[[Path], None]) -> str:
    """Save a copy of the store that stays until an operator discards it, and return its name."""
    store_path = _new_kept_path(directory)
    unfinished = store_path.with_name(UNFINISHED)
    _copy_into(unfinished, reason, copy)
    unfinished.replace(store_path)
    sync_path(store_path.parent)
    return str(store_path.relative_to(directory))


def list_kept(directory: Path) -> list[str]:
    """Return the names of the stores that stay until an operator discards them."""
    return [each.name for each in list_retained(directory) if each.name != QUARANTINE_DIRECTORY]


def delete_kept_stores(directory: Path, names: Iterable[str]) -> None:
    """Delete the named kept stores, ignoring names that no longer exist.

    The call blocks on the disk, and raises OSError.
    """
    deleting = directory / DELETING_DIRECTORY
    for name in set(names) & set(list_kept(directory)):
        shutil.rmtree(deleting, ignore_errors=True)
        (directory / name).replace(deleting)
        shutil.rmtree(deleting, ignore_errors=True)


def clean_up(directory: Path) -> None:
    """At startup, remove the remains of a deletion or copy that the last process did not finish."""
    for name in (DELETING_DIRECTORY, f"{KEPT_DIRECTORY}/{UNFINISHED}"):
        shutil.rmtree(directory / name, ignore_errors=True)


def drop(directory: Path) -> None:
    """Delete the quarantined store after its repair. Blocks on the disk, and raises OSError."""
    deleting = directory / DELETING_DIRECTORY
    shutil.rmtree(deleting, ignore_errors=True)
    (directory / QUARANTINE_DIRECTORY).replace(deleting)
    shutil.rmtree(deleting, ignore_errors=True)


def _copy_into(store_path: Path, reason: str, copy: Callable[[Path], None]) -> None:
    shutil.rmtree(store_path, ignore_errors=True)  # Remove the remains of an interrupted attempt.
    store_path.mkdir(mode=0o700)
    copy(store_path)
    file = store_path / DAMAGED_FILE
    file.write_text(reason[:REASON_BYTES_MAX] + "\n", encoding="utf-8")
    for path in (file, store_path, store_path.parent):
        sync_path(path)


def _list_kept_paths(directory: Path) -> list[Path]:
    """Return the directories of the damaged stores that are kept in quarantine, oldest first."""
    return sorted(
        each for each in (directory / KEPT_DIRECTORY).glob("*") if each.name != UNFINISHED
    )


def _new_kept_path(directory: Path) -> Path:
    """Return the path for a new kept store, named after the current time."""
    target_directory = directory / KEPT_DIRECTORY
    if not file_status.exists(target_directory):
        target_directory.mkdir(mode=0o700, exist_ok=True)
        sync_path(directory)
    now = f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}"[:-3]
    return target_directory / now


def _read(path: Path) -> str | None:
    if sectors.is_unreadable(path):  # The existence of a marker matters more than its text.
        return f"the reason in {path} cannot be read"
    try:
        return path.read_text("utf-8", errors="replace").strip()
    except FileNotFoundError:
        return None
