"""Finds the files that an open database needs but its directory lacks, and saves their contents.

RocksDB does not notice the deletion of a file that it has open, so the data would be lost only at
the next start. Until then, the file can be copied from its descriptor. Linux cannot give a deleted
file a name again, however, so RocksDB keeps appending to a deleted manifest until it is closed.

All methods block on the disk, and raise OSError.
"""

from __future__ import annotations

import errno
import logging
import os
import re
import shutil
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from mailraft.common import file_status
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.files import blob_records, manifest, restoration
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.engine.files.watermark import sync_path
from mailraft.node.engine.store import NodeStore

log = logging.getLogger(__name__)

_DESCRIPTORS: Final = Path("/proc/self/fd")
_DELETED: Final = " (deleted)"
_OLDEST_LOG: Final = "rocksdb.min-log-number-to-keep"
_BLOB_FRAME_BYTES: Final = blob_records.HEADER_BYTES + blob_records.FOOTER_BYTES
_LOG = re.compile(r"\d+\.log")


class DeletedFiles:
    """Compares the directory of an open store with the files that RocksDB relies on."""

    def __init__(self, database: Path, store: NodeStore) -> None:
        self._database = database
        self._store = store
        self._lock = threading.RLock()
        self._inodes: dict[str, int] = {}  # They identify the files that were moved away.
        self._immutable: set[str] = set()
        self._listed_state: tuple[Path, int] | None = None
        self._manifest = -1
        self.manifest_path = database / "MANIFEST"
        self.is_manifest_copied = False

    def open(self) -> None:
        """Record the files that exist now, and keep the manifest open until `close`."""
        self._inodes = self._list_directory()
        current = manifest.find_current(self._database)
        if current is None:
            raise FileDamagedError(f"{self._database / 'CURRENT'} names no manifest")
        self.manifest_path = current
        self._manifest = os.open(self.manifest_path, os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Complete the copy of a deleted manifest, unless closing the store has replaced it."""
        with self._lock:
            try:
                self.save_manifest()
            finally:
                os.close(self._manifest)
                self._manifest = -1

    def list_missing(self, *, is_thorough: bool) -> list[str]:
        """Return the names of the missing tables, blob files and write-ahead logs.

        Without `is_thorough`, the call is cheaper, but may overlook a file that is very new.
        """
        with self._lock:
            state = self.manifest_path, os.fstat(self._manifest).st_size
            if is_thorough or state != self._listed_state:
                self._immutable = self._list_immutable()
                self._listed_state = state
            # No manifest lists the logs, so those count that have been seen or are open.
            logs = self._select_needed_logs(self._inodes)
            if is_thorough or not logs:
                logs |= self._select_needed_logs(self._list_open())
            present = self._list_directory()
            missing = (self._immutable | logs) - present.keys()
            self._inodes = {name: self._inodes.get(name, 0) for name in missing} | present
            if missing:  # RocksDB may have deleted these files itself in the meantime.
                self._immutable = self._list_immutable()
                missing &= self._immutable | self._select_needed_logs(logs)
            return sorted(missing)

    def save(self, name: str) -> bool:
        """Copy a deleted table or blob file, and return False if it is missing and not open."""
        path = self._database / name
        if file_status.exists(path):
            return True
        with self._lock:
            if file_status.exists(path):
                return True
            source = self._reopen(name)
            if source is None:
                return False
            with source:
                _copy(source, path)
            if name not in self._list_immutable():
                # A compaction has replaced the file, and deleted mail must not stay in the copy.
                path.unlink(missing_ok=True)
                return True
        kind = RepairKind.TABLE if path.suffix == ".sst" else RepairKind.BLOB_FILE
        count_repair(self._database.parent, kind)
        log.error("%s was deleted, and has been restored from its open descriptor", path)
        return True

    def save_manifest(self) -> None:
        """Copy the manifest if it was deleted or replaced, and write a missing CURRENT again."""
        with self._lock:
            # RocksDB names a new manifest in CURRENT before it deletes the previous one.
            is_in_place = self._is_manifest_in_place()
            restoration.replace_unreadable_current(self._database)
            current = manifest.find_current(self._database)
            if current and current != self.manifest_path and file_status.exists(current):
                self._follow_manifest(current)
                return
            others = set(restoration.list_manifests(self._database)) - {self.manifest_path}
            if current is None and others:
                return  # It is unknown which of the manifests RocksDB uses.
            if not is_in_place:
                self._copy_manifest()
            if not file_status.exists(self._database / "CURRENT"):
                restoration.write_current(self.manifest_path)

    def _is_manifest_in_place(self) -> bool:
        try:
            return os.path.samestat(self.manifest_path.stat(), os.fstat(self._manifest))
        except FileNotFoundError:
            return False

    def _follow_manifest(self, path: Path) -> None:
        previous = self._manifest
        self._manifest = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self.manifest_path = path
        os.close(previous)

    def _copy_manifest(self) -> None:
        with os.fdopen(self._manifest, "rb", closefd=False) as source:
            source.seek(0)
            _copy(source, self.manifest_path)
        if not self.is_manifest_copied:
            count_repair(self._database.parent, RepairKind.MANIFEST)
        self.is_manifest_copied = True

    def _list_directory(self) -> dict[str, int]:
        with os.scandir(self._database) as entries:
            return {each.name: each.inode() for each in entries}

    def _list_immutable(self) -> set[str]:
        return set(self._measure_immutable())

    def _measure_immutable(self) -> dict[str, int]:
        """Return the size that RocksDB has recorded for each table and blob file."""
        sizes: dict[str, int] = {}
        for family in keys.COLUMN_FAMILIES:
            layout = self._store.read_layout(family)
            sizes.update((each.name, each.size_bytes) for each in layout.tables)
            for each in layout.blob_files:
                sizes[each.name] = _BLOB_FRAME_BYTES + each.live_bytes + each.garbage_bytes
        return sizes

    def _list_open(self) -> set[str]:
        database = self._database.resolve()
        return {target.name for _, target in _list_descriptors() if target.parent == database}

    def _select_needed_logs(self, names: Iterable[str]) -> set[str]:
        oldest = self._store.statistics([_OLDEST_LOG])[_OLDEST_LOG][keys.META]
        return {name for name in filter(_LOG.fullmatch, names) if int(Path(name).stem) >= oldest}

    def _reopen(self, name: str) -> BinaryIO | None:
        path = self._database.resolve() / name
        for link, target in _list_descriptors():
            if not target.name.startswith(name):
                continue
            with suppress(FileNotFoundError):
                file = link.open("rb")
                # Another thread may have closed the descriptor and used its number again.
                is_same = _read_target(_DESCRIPTORS / str(file.fileno())) == target
                if is_same and (target == path or self._is_moved(name, file)):
                    return file
                file.close()
        return None

    def _is_moved(self, name: str, file: BinaryIO) -> bool:
        """Return whether an open file is the one that had this name in the database."""
        status = os.fstat(file.fileno())
        if status.st_ino != self._inodes.get(name):
            return False
        # The file system gives the inode number of a deleted file to the next new one.
        return self._measure_immutable().get(name) in (None, status.st_size)


def _list_descriptors() -> Iterator[tuple[Path, Path]]:
    """Yield the link of each descriptor of this process, and the last path of its file."""
    for link in file_status.list_matching(_DESCRIPTORS, "*"):
        with suppress(FileNotFoundError):
            yield link, _read_target(link)


def _read_target(link: Path) -> Path:
    return Path(str(link.readlink()).removesuffix(_DELETED))


def _copy(source: BinaryIO, path: Path) -> None:
    """Copy a file atomically and durably."""
    # RocksDB rejects all writes once the disk has been full.
    if 2 * os.fstat(source.fileno()).st_size > shutil.disk_usage(path.parent).free:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
    temporary = path.with_name(restoration.UNFINISHED_COPY)
    try:
        with temporary.open("wb") as target:
            shutil.copyfileobj(source, target, 1024 * 1024)
        sync_path(temporary)
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)
    sync_path(path.parent)
