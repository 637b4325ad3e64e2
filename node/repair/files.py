"""Repairs the files of an open store in place, and keeps their parity files up to date.

A file that a read, the scrub or the check before a compaction has reported is examined again. A
table or a manifest is restored from its parity, a write-ahead log is made obsolete by a flush, and
a blob file is cleaned once its bodies have been replaced. A table or a manifest that is beyond
repair is *lost*, and repairs.py has its replicas rebuilt.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from mailraft.common import file_status
from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.node.common.interfaces import GroupId
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import (
    DiskError,
    EngineError,
    FileDamagedError,
    NoSpaceError,
    ReadFailedError,
)
from mailraft.node.engine.files import lost_files, manifest, parity, restoration, sectors
from mailraft.node.engine.files.lost_files import LostFile
from mailraft.node.engine.files.parity import RestoreOutcome
from mailraft.node.engine.files.repair_counts import RepairCounts, RepairKind, count_repair
from mailraft.node.engine.store import DATABASE_DIRECTORY, WATERMARK_FILE
from mailraft.node.repair.blob_files import BlobFileCleaner
from mailraft.node.repair.deleted_files import DeletedFiles
from mailraft.node.runtime.loop import Runtime

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
PROTECT_INTERVAL_S = 1.0
# The pause between two attempts on a file is a tenth of the time for which they have failed.
RETRY_S_MAX = 60.0
# A file counts as lost while its reads have been failing for longer than this.
UNREADABLE_S_MAX = 600.0
# Peers usually allow the repair of a blob file within this time, which is cheaper than a copy.
SALVAGE_AFTER_S = 10.0
# A report that arrives within this time after a check may stem from a read that preceded it.
LATE_REPORT_S = 1.0
PAUSE_FACTOR = 20  # Protecting a large manifest takes at most a twentieth of the time.
SUSPECTS_MAX = 10_000


@dataclass(slots=True)
class SuspectFile:
    """A file whose damage has been reported, and is not repaired yet."""

    reason: str
    is_corrupt: bool  # Otherwise only reads have failed.
    reported_s: float
    scope: LostFile  # The groups that can have data in the file.
    is_lost: bool = False
    due_s: float = 0.0


class FileRepairer:
    """Repairs and protects the files of a node's store."""

    def __init__(self, directory: Path, runtime: Runtime, throttle: Throttle) -> None:
        self._directory = directory
        self._database = directory / DATABASE_DIRECTORY
        self._store = runtime.store
        self.counts = RepairCounts(directory)
        self._deleted = DeletedFiles(self._database, self._store)
        self.blob_files = BlobFileCleaner(self._database, runtime, throttle, self._deleted)
        self._compared_times: list[int] = []
        self._compare_due_s = 0.0
        self._known_parity = self._list_parity()
        self._saved = lost_files.load(self._database)
        self._is_giving_up = False
        self._suspects = {
            each.name: SuspectFile(f"{each.name} is damaged", True, time.monotonic(), each)
            for each in self._saved
        }
        self._suspended = {each.family for each in self._saved}
        self._repaired: deque[str] = deque(maxlen=SUSPECTS_MAX)
        self._found_intact_s: dict[str, float] = {}
        self._protected_state: tuple[str, int] | None = None
        self._protect_due_s = 0.0
        self._seen_sequence = -1
        self._copied_sequence = -1
        self._lock = asyncio.Lock()

    def start(self) -> None:
        """Begin to track the files of the store, until `finish` is called. Raises OSError."""
        self._deleted.open()

    def declare_tasks(self) -> Iterable[BackgroundTask]:
        yield BackgroundTask(
            "file repair", self.run_round, interval_s=POLL_INTERVAL_S, on_failure=OnFailure.RETRY
        )
        yield BackgroundTask(
            "parity",
            self.protect,
            interval_s=PROTECT_INTERVAL_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
        )
        yield BackgroundTask(
            "deleted files",
            self._watch_directory,
            interval_s=PROTECT_INTERVAL_S,
            on_failure=OnFailure.RETRY,
        )

    @property
    def restart_reason(self) -> str:
        """The reason why the store must be closed and opened again, or "" if there is none."""
        if not self._deleted.is_manifest_copied:
            return ""
        return f"{self._deleted.manifest_path} was deleted, and its copy is used after a restart"

    def report(self, error: FileDamagedError) -> None:
        """Schedule the repair of the file that an error names. Any thread may call this."""
        name = error.file_name
        is_corrupt = not isinstance(error, ReadFailedError)
        if (known := self._suspects.get(name)) is not None:
            known.is_corrupt |= is_corrupt
        elif name and len(self._suspects) < SUSPECTS_MAX:
            scope = LostFile(name)
            self._suspects[name] = SuspectFile(str(error), is_corrupt, time.monotonic(), scope)

    def list_suspects(self) -> list[SuspectFile]:
        return list(self._suspects.values())

    def list_lost(self) -> list[SuspectFile]:
        """Return the files that cannot be repaired, so that their replicas must be rebuilt."""
        return [each for each in self.list_suspects() if each.is_lost]

    def is_lost(self, group: GroupId) -> bool:
        """Return whether a group may have data in a lost file."""
        return any(each.scope.affects(group) for each in self.list_lost())

    def is_being_repaired(self, group: GroupId) -> bool:
        """Return whether a group may have data in a table that can still become readable."""
        tables = [each for each in self.list_suspects() if each.scope.name.endswith(".sst")]
        return any(each.scope.affects(group) and not each.is_lost for each in tables)

    def save_given_up(self, files: Iterable[LostFile]) -> None:
        """Record the lost files that the next start gives up. Raises OSError."""
        self._is_giving_up = True
        lost_files.save(self._database, files)

    async def run_round(self) -> None:
        """Make one attempt on each reported file that is due."""
        if not (self._suspects or self._suspended):
            return
        async with self._lock:
            tables = await run_in_thread(self._read_tables)
            for name, suspect in list(self._suspects.items()):
                if time.monotonic() >= suspect.due_s:
                    await self._attempt(name, suspect, tables)
            self._update_compactions()
            await run_in_thread(self._save_corrupt)

    async def finish_check(self) -> None:
        """Replace the parity files that the scrub has discarded, and the write-ahead log.

        No check can reveal that a log was cut off between two records.
        """
        self._protected_state = None
        with suppress(NoSpaceError):
            await run_in_thread(self._store.flush_memtables)

    async def restore_blob_frames(self) -> bool:
        """Make the intact bodies of all blob files readable, and return whether that succeeded."""
        restored, has_failed = await run_in_thread(self.blob_files.restore_frames)
        for path in restored:
            self.report(FileDamagedError(f"{path}: its header or its footer was damaged"))
        return not has_failed

    async def protect(self) -> None:
        """Write the parity files of new tables, and delete those of deleted ones."""
        if self.counts.needs_saving:
            await run_in_thread(self.counts.save)
        await self._protect_watermark()
        state = self._read_manifest_state()
        if state == self._protected_state or time.monotonic() < self._protect_due_s:
            return
        try:
            await run_in_thread(self._protect)
        except FileDamagedError as error:
            self.report(error)
        if restoration.has_space_for_parity(self._database):
            self._protected_state = state

    def prepare_close(self) -> None:
        """Save the deleted files while the store still has them open. This never raises."""
        try:
            self.restore_missing()
        except (OSError, EngineError) as error:
            log.warning("cannot look for deleted files: %s", error)

    def finish(self, *, is_clean: bool) -> None:
        """Repair and protect what is left after the store has been closed. This never raises.

        A failed compaction ends the process before any round can examine its table.
        """
        try:
            self._deleted.close()
        except OSError as error:
            log.warning("cannot check or save the manifest: %s", error)
        try:
            is_pending = bool(self._suspects) and not is_clean
            tables = lost_files.describe_tables(self._database) if is_pending else {}
            for name, suspect in self._suspects.items():
                if name in tables and suspect.is_corrupt:
                    suspect.scope = tables[name]
                    suspect.is_lost = not self._restore_table(name, suspect, is_last_chance=True)
            self._save_corrupt()
            if is_clean:
                watermark = self._directory / WATERMARK_FILE
                restoration.protect_after_close(self._database, watermark, self._suspects)
        except (OSError, FileDamagedError) as error:
            log.warning("cannot protect the files of the store: %s", error)
        if self.counts.needs_saving:
            self.counts.save()

    # ---- deleted files ---------------------------------------------------------------------------

    def restore_missing(self, *, is_thorough: bool = True) -> int:
        """Restore or report each file that should exist but does not, and return their number.

        The call blocks on the disk, and raises OSError.
        """
        missing = self._deleted.list_missing(is_thorough=is_thorough)
        for name in missing:
            with suppress(OSError):  # The repair tries again, and logs the error.
                if not name.endswith(".log") and self._deleted.save(name):
                    continue
            self.report(ReadFailedError(f"{self._database / name} is missing"))
        try:
            self._deleted.save_manifest()
        except OSError as error:
            self.report(ReadFailedError(f"{self._deleted.manifest_path}: {error.strerror}"))
        if self.restart_reason:
            self.report(ReadFailedError(self.restart_reason))
            missing.append(self._deleted.manifest_path.name)
        if not file_status.exists(self._directory / WATERMARK_FILE):
            log.error("%s is missing, and will be rewritten", self._directory / WATERMARK_FILE)
            self._store.rewrite_watermark()
            count_repair(self._directory, RepairKind.OTHER_FILE)
            missing.append(WATERMARK_FILE)
        return len(missing)

    async def _watch_directory(self) -> None:
        """Look for deleted files after each change, because a crash would make their loss final."""
        times = [each.stat().st_mtime_ns for each in (self._directory, self._database)]
        start_s = time.monotonic()
        if times == self._compared_times or start_s < self._compare_due_s:
            return
        await run_in_thread(self.restore_missing, is_thorough=False)
        self._compared_times = times
        pause_s = PAUSE_FACTOR * (time.monotonic() - start_s)
        self._compare_due_s = start_s + min(pause_s, RETRY_S_MAX)

    # ---- repairs ---------------------------------------------------------------------------------

    async def _attempt(self, name: str, suspect: SuspectFile, tables: dict[str, LostFile]) -> None:
        age_s = time.monotonic() - suspect.reported_s
        was_lost = suspect.is_lost
        try:
            is_resolved = await self._repair(name, suspect, tables, age_s)
        except (OSError, DiskError, FileDamagedError) as error:
            is_resolved = False
            if not suspect.due_s:
                log.warning("%s cannot be read, and will be tried again: %s", name, error)
            suspect.is_lost |= age_s > UNREADABLE_S_MAX and not name.endswith((".blob", ".log"))
        if is_resolved:
            del self._suspects[name]
            return
        suspect.due_s = time.monotonic() + min(age_s / 10, RETRY_S_MAX)
        if suspect.is_lost and not was_lost:
            log.critical("%s cannot be repaired in place: %s", name, suspect.reason)

    async def _repair(
        self, name: str, suspect: SuspectFile, tables: dict[str, LostFile], age_s: float
    ) -> bool:
        """Return whether the file is intact or gone now. Raises OSError or DiskError."""
        if name.endswith(".log"):
            self._store.rewrite_identity()  # RocksDB would keep using a log that is empty.
            await run_in_thread(self._store.flush_memtables)
            count_repair(self._directory, RepairKind.WAL)
            log.error("%s. Its contents have been saved from memory", suspect.reason)
            return True
        if name.endswith(".blob"):
            suspect.scope, is_clean = await self.blob_files.clean(
                name, may_fill_unreadable=age_s > UNREADABLE_S_MAX
            )
            if not is_clean and age_s > SALVAGE_AFTER_S:
                await self.blob_files.salvage(name)
            return is_clean
        if not name.endswith(".sst"):
            await run_in_thread(self._deleted.save_manifest)
            if self.restart_reason:
                return False
            suspect.is_lost = not await run_in_thread(self._restore_manifest)
        elif name not in tables:
            return True
        else:
            suspect.scope = tables[name]
            await run_in_thread(self._deleted.save, name)
            suspect.is_lost = not await run_in_thread(self._restore_table, name, suspect)
        return not suspect.is_lost

    def _restore_manifest(self) -> bool:
        try:
            verified = restoration.verify_manifest(self._database)
        except FileDamagedError:
            return False
        self._protected_state = None
        return verified is not None

    def _restore_table(
        self, name: str, suspect: SuspectFile, *, is_last_chance: bool = False
    ) -> bool:
        """Return whether a table is intact now, or False if it is lost. Raises OSError."""
        path = self._database / name
        outcome = parity.restore(path)
        suspect.is_corrupt |= outcome is RestoreOutcome.IRREPARABLE
        has_failed = outcome in (RestoreOutcome.IRREPARABLE, RestoreOutcome.UNPROTECTED)
        if has_failed and suspect.is_corrupt:
            if parity.is_unreadable(path) and not is_last_chance:
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(parity.locate(path)))
            return False
        _read_whole(path)
        if outcome is RestoreOutcome.REPAIRED:
            self._repaired.append(name)
            count_repair(self._directory, RepairKind.TABLE)
            log.error("%s. The table has been restored from its parity file", suspect.reason)
        elif suspect.is_corrupt:
            checked_s = self._found_intact_s.setdefault(name, time.monotonic())
            is_unexplained = is_last_chance and name not in self._repaired
            if is_unexplained or suspect.reported_s > checked_s + LATE_REPORT_S:
                # RocksDB keeps rejecting the table, so its parity was computed from damaged bytes.
                parity.locate(path).unlink(missing_ok=True)
                return False
        return True

    def _update_compactions(self) -> None:
        """Suspend the compactions that could read a table which is still suspect."""
        tables = [each for name, each in list(self._suspects.items()) if name.endswith(".sst")]
        families = {each.scope.family for each in tables if each.due_s}
        for family in sorted(families ^ self._suspended):
            self._store.suspend_compactions(family, is_suspended=family in families)
        self._suspended = families

    def _save_corrupt(self) -> None:
        # A disk that has only failed reads may work again after a restart.
        lost = [each.scope for each in self.list_lost() if each.is_corrupt]
        if lost != self._saved and not self._is_giving_up:
            lost_files.save(self._database, lost)
            self._saved = lost

    # ---- parity ----------------------------------------------------------------------------------

    async def _protect_watermark(self) -> None:
        sequence = self._store.sequence
        if sequence == self._copied_sequence:
            return
        # The watermark lags, so it is copied once more after the last write.
        self._copied_sequence = self._seen_sequence
        self._seen_sequence = sequence
        with suppress(OSError):  # The scrub finds a damaged watermark, and the disk may be full.
            watermark = self._directory / WATERMARK_FILE
            await run_in_thread(restoration.protect_watermark, self._database, watermark)

    def _read_tables(self) -> dict[str, LostFile]:
        return {
            each.name: LostFile.from_table(each.name, family, each.first_key, each.last_key)
            for family in keys.COLUMN_FAMILIES
            for each in self._store.read_layout(family).tables
        }

    def _read_manifest_state(self) -> tuple[str, int] | None:
        """Return what changes whenever a table is added or removed."""
        with suppress(OSError):
            if (path := manifest.find_current(self._database)) is not None:
                return path.name, path.stat().st_size
        return "", 0

    def _protect(self) -> None:
        paths = [self._database / name for name in self._read_tables()]
        restoration.replace_unreadable_current(self._database)
        # This comes first, because erasure relies on it even if a later step fails.
        restoration.delete_unused_parity(self._database, paths)
        self._count_lost_parity([*paths, *restoration.list_manifests(self._database)])
        for path in paths:
            try:
                path.stat()
                if path.name not in self._suspects:
                    restoration.protect_tables([path])
            except OSError as error:
                self._report_unprotected(path, error)
        self._found_intact_s = {
            name: checked_s
            for name, checked_s in list(self._found_intact_s.items())
            if time.monotonic() - checked_s < UNREADABLE_S_MAX
        }
        start_s = time.monotonic()
        if all(name.endswith((".sst", ".blob", ".log")) for name in list(self._suspects)):
            restoration.protect_manifest(self._database)
        self._protect_due_s = start_s + PAUSE_FACTOR * (time.monotonic() - start_s)
        self._known_parity = self._list_parity()

    def _list_parity(self) -> set[Path]:
        return set(self._database.glob(f"{parity.PREFIX}*"))

    def _count_lost_parity(self, paths: Iterable[Path]) -> None:
        """Count the parity of these files that the scrub has discarded, or that was deleted."""
        lost = self._known_parity - self._list_parity()
        self._known_parity -= lost
        for path in lost.intersection(map(parity.locate, paths)):
            count_repair(self._directory, RepairKind.PARITY)
            log.error("%s was damaged or deleted, and will be written again", path)

    def _report_unprotected(self, path: Path, error: OSError) -> None:
        """Report a table that is missing or unreadable, unless a compaction has replaced it."""
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise error
        if path.name not in self._read_tables():
            return
        if file_status.exists(path) and not sectors.is_unreadable(path):
            log.warning("cannot write the parity file of %s: %s", path, error.strerror)
            return
        self.report(ReadFailedError(f"{path}: {error.strerror}"))


def _read_whole(path: Path) -> None:
    """Raise OSError unless the disk can read a file."""
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for offset in range(0, path.stat().st_size, parity.COPIED_BYTES_MAX):
            os.pread(file.fileno(), parity.COPIED_BYTES_MAX, offset)
