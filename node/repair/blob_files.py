"""Cleans a damaged blob file, so that the scrub and garbage collection accept it again.

A blob file does not tell which of its records are still in use. Its records are sorted, however, so
the intact ones around a damaged region bound the keys in it. Reading that range reports each body
that is affected, and bodies.py replaces it. The region is overwritten once the range reads cleanly.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import shutil
from collections.abc import Iterator
from functools import cached_property, partial
from pathlib import Path

from mailraft.common import file_status
from mailraft.common.background import run_in_thread
from mailraft.node.common.throttle import Throttle
from mailraft.node.engine import keys
from mailraft.node.engine.errors import FileDamagedError
from mailraft.node.engine.file_layout import LAST_KEY
from mailraft.node.engine.files import blob_repair, manifest
from mailraft.node.engine.files.blob_repair import DamagedRegion
from mailraft.node.engine.files.lost_files import LostFile
from mailraft.node.engine.files.repair_counts import RepairKind, count_repair
from mailraft.node.repair.deleted_files import DeletedFiles
from mailraft.node.replica import disk_reads
from mailraft.node.runtime.loop import Runtime
from mailraft.wire import bodies

log = logging.getLogger(__name__)

STEP_ROWS = 500
STEP_BYTES = 256 * 1024
# The blob cache can hide the damage, so this much of a range is also written again.
REWRITE_BYTES_MAX = 8 * 1024 * 1024
# An attempt ends after it has reported this many bodies, so that their repair can begin.
REPORTS_MAX = 1_000


class BlobFileCleaner:
    """Cleans the blob files of one store."""

    def __init__(
        self, database: Path, runtime: Runtime, throttle: Throttle, deleted: DeletedFiles
    ) -> None:
        self._deleted = deleted
        self._database = database
        self._runtime = runtime
        self._store = runtime.store
        self._throttle = throttle
        self._salvaged_keys: dict[str, set[bytes]] = {}

    def restore_frames(self) -> tuple[list[Path], bool]:
        """Restore the header and the footer of every file. The call blocks on the disk.

        Returns the files that needed it, and whether any could not be read or written.
        """
        restored = []
        has_failed = False
        for name in self._list_names():
            try:
                if self._restore_frame(name):
                    restored.append(self._database / name)
            except OSError as error:
                log.warning("%s cannot be checked or restored: %s", name, error)
                has_failed = True
        return restored, has_failed

    async def clean(self, name: str, *, may_fill_unreadable: bool) -> tuple[LostFile, bool]:
        """Return the groups that can have damaged bodies in a file, and whether it is clean now.

        Raises OSError.
        """
        path = self._database / name
        if name not in await run_in_thread(self._list_names):
            self._salvaged_keys.pop(name, None)
            return LostFile(name), True
        try:
            await run_in_thread(self._restore_frame, name)
        except OSError as error:
            # A bad sector can only be overwritten together with the records that share it.
            if error.errno != errno.EIO:
                raise
        remaining = []
        has_filled = False
        for region in await run_in_thread(blob_repair.find_damaged_regions, path):
            # A read that fails may succeed later, and the region may then be intact.
            may_be_intact = not (region.is_readable or may_fill_unreadable)
            may_fill = await self._release(region, must_rewrite_all=may_be_intact)
            if may_fill and region in await run_in_thread(blob_repair.find_damaged_regions, path):
                await self._runtime.wait_durable()
                await run_in_thread(blob_repair.fill_region, path, region)
                has_filled |= not region.is_empty
            else:
                remaining.append(region)
        if has_filled:
            count_repair(self._database.parent, RepairKind.BLOB_FILE)
            log.error(
                "%s: its damaged records have been erased. Their bodies had been replaced, "
                "deleted or reported as missing",
                path,
            )
        if not remaining:
            self._salvaged_keys.pop(name, None)
            await run_in_thread(blob_repair.replace_unreadable_footer, path)
            await run_in_thread(self._restore_frame, name)
            return LostFile(name), True
        first_key = remaining[0].previous_key or bytes(len(LAST_KEY))
        last_key = remaining[-1].next_key or LAST_KEY
        return LostFile.from_table(name, keys.BODY, first_key, last_key), False

    async def salvage(self, name: str) -> None:
        """Store the intact bodies of a file again if its header or its footer is unreadable.

        RocksDB reads no body of such a file. The bad sector cannot be overwritten, because it may
        have the only copy of a body, and may become readable again. Raises OSError.
        """
        path = self._database / name
        if await run_in_thread(_is_frame_readable, path):
            return
        await run_in_thread(_require_space_for_copy, path)
        salvaged = self._salvaged_keys.setdefault(name, set())
        earlier_count = len(salvaged)
        records = blob_repair.salvage_records(path)
        # A filler repeats the key of the previous record, but is not a valid body.
        wanted = (each for each in records if each[0] not in salvaged and bodies.is_intact(each[1]))
        while (record := await run_in_thread(next, wanted, None)) is not None:
            key, stored = record
            if self._store.salvage_body(key, stored, name):
                salvaged.add(key)
            await self._throttle.pace(len(stored))
        if count := len(salvaged) - earlier_count:
            count_repair(self._database.parent, RepairKind.BLOB_FILE)
            log.error("%s has a bad sector, so %d intact bodies were copied from it", path, count)

    async def _release(self, region: DamagedRegion, *, must_rewrite_all: bool) -> bool:
        """Report the bodies that are still stored in a region, and return whether none is."""
        start = region.previous_key + b"\0"
        end = region.next_key or LAST_KEY
        rewritten = [region.stated_key] if start <= region.stated_key < end else []
        read_bytes = 0
        reports = 0
        while start < end and reports < REPORTS_MAX:
            rows: list[tuple[bytes, int]] = []
            sizer = self._throttle.sizer
            step = partial(_read_step, self._store.scan_body_keys(start, end), rows, sizer.scale)
            try:
                is_complete = await disk_reads.read(self._store.readers, step, sizer)
                start = end if is_complete else rows[-1][0] + b"\0"
            except FileDamagedError as error:
                reports += 1
                start = error.body_key + b"\0" if error.body_key else end
            for key, size_bytes in rows:
                read_bytes += size_bytes
                if read_bytes <= REWRITE_BYTES_MAX:
                    rewritten.append(key)
            await self._throttle.pace(sum(size_bytes for _, size_bytes in rows))
        if must_rewrite_all and read_bytes > REWRITE_BYTES_MAX:
            return False
        return not reports and await self._rewrite(rewritten)

    async def _rewrite(self, body_keys: list[bytes]) -> bool:
        for key in dict.fromkeys(body_keys):
            try:
                self._store.rewrite_body(key)
            except FileDamagedError:
                return False
            await asyncio.sleep(0)
        return True

    def _list_names(self) -> list[str]:
        return [each.name for each in self._store.read_layout(keys.BODY).blob_files]

    def _restore_frame(self, name: str) -> bool:
        path = self._database / name
        # Garbage collection may have deleted the file since it was listed.
        if not file_status.exists(path) and name not in self._list_names():
            return False
        # An empty file must not take the place of one that can still be saved.
        if self._deleted.save(name) and not file_status.exists(path):
            return False
        is_gone = not file_status.exists(path) or not path.stat().st_size
        is_restored = blob_repair.restore_frame(path, self._family_id)
        if is_gone:
            log.error("%s is missing or empty. Its bodies must come from peers or a backup", path)
        elif is_restored:
            count_repair(self._database.parent, RepairKind.BLOB_FILE)
        return is_restored

    @cached_property
    def _family_id(self) -> int:
        path = manifest.find_current(self._database)
        return manifest.find_family_id(b"" if path is None else path.read_bytes(), keys.BODY)


def _is_frame_readable(path: Path) -> bool:
    try:
        blob_repair.has_valid_frame(path)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return False
    return True


def _require_space_for_copy(path: Path) -> None:
    """Raise OSError unless the bodies of a file fit into the write-ahead log and a new file."""
    # The margin matters, because RocksDB rejects all writes once the disk has been full.
    if 3 * path.stat().st_size > shutil.disk_usage(path.parent).free:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))


def _read_step(
    scan: Iterator[tuple[bytes, int]], rows: list[tuple[bytes, int]], scale: float
) -> bool:
    """Add the next keys and sizes to `rows`, and return whether the scan has ended."""
    size_bytes = 0
    for row in scan:
        rows.append(row)
        size_bytes += row[1]
        if len(rows) >= scale * STEP_ROWS or size_bytes >= scale * STEP_BYTES:
            return False
    return True
