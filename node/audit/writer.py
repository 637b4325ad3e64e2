"""Writes the deletion log on a worker thread, and accounts for every record that it drops.

The log has two series of files. The records that exceed the hourly share of their source go to the
series `bulk`, so a flood displaces only the records of floods. Before a file of that series is
removed, its records are counted by account in the series `main`.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
import threading
from collections import deque
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from mailraft.common import file_status, private_files
from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.node.audit import lines
from mailraft.node.audit.files import FileSeries
from mailraft.node.audit.lines import LogGap

MAX_BYTES_DEFAULT = 512 * 1024 * 1024
DISK_RATIO_MAX = 0.05
BULK_RATIO = 0.25
SHARE_BYTES = 128 * 1024  # This is enough for about 300 records.
SHARE_PERIOD_MS = 3_600_000
SOURCES_MAX = 20_000
QUEUED_LINES_MAX = 10_000  # This is the limit for each series.
GAPS_MAX = 1_000
FLUSH_INTERVAL_S = 0.5  # Each round wakes a thread, which costs more than many records.
CLOSE_TIMEOUT_S = 5.0
# This file exists until a node has written all records, so the next start can detect a gap. Both
# the log's directory and the data directory have one, because either disk may fail.
RUNNING_FILE = "deletion-log.running"

QUEUE_FULL = "the log's disk was too slow"
WRITE_FAILED = "the log could not be written"
DISPLACED = "newer bulk deletions have displaced them"
EXPIRED = "they have reached the maximum age"
CRASHED = "the node stopped before it had completed its log"


class DeletionLogWriter:
    """Queues records on the event loop, which never waits for the log's disk.

    `on_drop` receives the number of records that could not be written, on any thread.
    """

    def __init__(
        self,
        directory: Path,
        max_bytes: int,
        *,
        data_dir: Path,
        wall_ms: Callable[[], int],
        on_drop: Callable[[int], None],
    ) -> None:
        self.main = FileSeries(directory, "main")
        self.bulk = FileSeries(directory, "bulk")
        self._directory = directory
        self._markers = (data_dir / RUNNING_FILE, directory / RUNNING_FILE)
        self._has_crashed: bool | None = None  # This is None until the markers have been read.
        self._max_bytes = max_bytes
        self._wall_ms = wall_ms
        self._started_ms = wall_ms()
        self._on_drop = on_drop
        self._queues: dict[FileSeries, deque[bytes]] = {self.main: deque(), self.bulk: deque()}
        self._wakeup = asyncio.Event()
        self._period = 0
        self._used_bytes: dict[int, int] = {}  # The key is the hash of a source.
        self._gaps: dict[tuple[str, str], LogGap] = {}  # These have not been written yet.
        self._gaps_lock = threading.Lock()
        self._files_lock = threading.Lock()
        self._is_open = False
        self._is_closed = False
        self._failure = ""  # This is the error of the last write, if it has failed.

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "deletion log",
            self._run_round,
            interval_s=math.inf,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            busy_interval_s=FLUSH_INTERVAL_S,
            wakeup=self._wakeup,
        )

    def add(self, fields: dict[str, object], source: Hashable) -> None:
        """Queue a record, which counts against the hourly share of `source`."""
        now_ms = self._wall_ms()
        line = lines.encode(now_ms, fields)
        period = now_ms // SHARE_PERIOD_MS
        if period != self._period or len(self._used_bytes) > SOURCES_MAX:
            self._period = period
            self._used_bytes.clear()
        key = hash(source)
        used_bytes = self._used_bytes.get(key, 0) + len(line)
        self._used_bytes[key] = used_bytes
        queue = self._queues[self.main if used_bytes <= SHARE_BYTES else self.bulk]
        if len(queue) < QUEUED_LINES_MAX:
            queue.append(line)
        else:
            self._add_gap(LogGap(str(fields["account"]), QUEUE_FULL, now_ms, now_ms, 1))
            self._on_drop(1)
        self._wakeup.set()

    def list_unwritten_gaps(self) -> list[LogGap]:
        """Return the gaps that are known only in memory, because the disk is failing."""
        with self._gaps_lock:
            return [replace(gap) for gap in self._gaps.values()]

    def flush(self) -> None:
        """Write the queued records, or count them as dropped. The call blocks."""
        with self._files_lock:
            if not self._is_closed:
                self._flush()

    def expire(self, cutoff_ms: int) -> None:
        """Remove the records that are older than a time. The call blocks, and raises OSError."""
        cutoff = lines.format_time(cutoff_ms)
        with self._files_lock:
            if self._is_closed or not self._is_open or not self._has_records_before(cutoff):
                return
            self._flush()
            # The gap must be durable first, so that no search calls the expired period complete.
            gap = LogGap(lines.ALL_ACCOUNTS, EXPIRED, 0, cutoff_ms)
            self._write(self.main, [gap.to_line(self._wall_ms())])
            self.main.sync()
            private_files.remove_temporary_files(self._directory)
            self.bulk.remove_before(cutoff, b"")
            self.main.remove_before(cutoff, _encode_start(cutoff_ms))

    def _has_records_before(self, time: str) -> bool:
        return any(
            lines.get_time(line) < time and not lines.is_start(line)
            for series in (self.main, self.bulk)
            for path in series.list_begun_before(time)
            for line in path.read_bytes().splitlines()
        )

    def close(self) -> None:
        """Write the last records, and mark the log as complete if none is missing."""
        if not self._files_lock.acquire(timeout=CLOSE_TIMEOUT_S):
            return
        try:
            self._is_closed = True
            if self._is_open or any(self._queues.values()):
                self._flush()
            if self._is_open and not self._gaps:
                with suppress(OSError):  # The next start then reports a gap.
                    # A power failure must not lose records after the markers have gone.
                    self.main.sync()
                    self.bulk.sync()
                    for marker in self._markers:
                        marker.unlink()
        finally:
            self._files_lock.release()

    async def _run_round(self) -> bool:
        has_records = any(self._queues.values())
        if has_records or self._failure or not self._is_open:
            await run_in_thread(self.flush)
        if self._failure:
            raise OSError(f"cannot write the log, so records are dropped: {self._failure}")
        return has_records

    def _flush(self) -> None:
        # Other records may arrive meanwhile, and belong to the next round.
        batches = {
            series: [queue.popleft() for _ in range(len(queue))]
            for series, queue in self._queues.items()
        }
        try:
            if not self._is_open:
                self._open()
            for series, batch in batches.items():
                self._write(series, batch)
            self._write_gaps()
        except OSError as error:
            for batch in batches.values():
                self._count_dropped(batch, WRITE_FAILED)
                self._on_drop(len(batch))
            self._failure = str(error)
        else:
            self._failure = ""

    def _open(self) -> None:
        if self._has_crashed is None:
            self._has_crashed = any(map(os.path.exists, self._markers))
        for marker in self._markers:
            private_files.make_directory(marker.parent)
            if not file_status.exists(marker):
                marker.touch(0o600)
                private_files.sync_directory(marker.parent)
        disk_bytes = shutil.disk_usage(self._directory).total
        if disk_bytes:  # Some file systems report no size.
            self._max_bytes = min(self._max_bytes, int(disk_bytes * DISK_RATIO_MAX))
        now_ms = self._wall_ms()
        if self._has_crashed:
            written_ms = min(self._find_last_write_ms(), now_ms)
            line = LogGap(lines.ALL_ACCOUNTS, CRASHED, written_ms, now_ms).to_line(now_ms)
        else:
            # Records have been queued or counted since then, so the log covers that time too.
            line = _encode_start(self._started_ms)
        self._write(self.main, [line])
        self._is_open = True

    def _find_last_write_ms(self) -> int:
        """Return the time after which the records of a run that has crashed may be missing."""
        started_ns = min(each.stat().st_mtime_ns for each in self._markers)
        written_ns = [each.stat().st_mtime_ns for each in self._directory.glob("*.jsonl")]
        return max([started_ns, *written_ns]) // 1_000_000

    def _write(self, series: FileSeries, batch: list[bytes]) -> None:
        """Append lines to a series, and remove from `batch` those that have been written."""
        ratio = BULK_RATIO if series is self.bulk else 1 - BULK_RATIO
        max_bytes = int(self._max_bytes * ratio)
        while batch:
            previous = series.newest
            del batch[: series.append(batch, max_bytes)]
            if series.newest == previous:
                continue
            for path in series.list_surplus(max_bytes):
                if series is self.bulk:
                    self._count_dropped(path.read_bytes().splitlines(), DISPLACED)
                    self._write_gaps()
                path.unlink()

    def _write_gaps(self) -> None:
        with self._gaps_lock:
            gaps = list(self._gaps.values())
            self._gaps.clear()
        batch = [gap.to_line(self._wall_ms()) for gap in gaps]
        try:
            self._write(self.main, batch)
        finally:
            for gap in gaps[len(gaps) - len(batch) :]:
                self._add_gap(gap)

    def _count_dropped(self, dropped: list[bytes], reason: str) -> None:
        for line in dropped:
            try:
                record = json.loads(line)
                account = record["account"]
                time_ms = lines.parse_time_ms(record["time"])
            except ValueError, KeyError, TypeError:
                continue  # A crash has torn this line, and has a gap of its own.
            self._add_gap(LogGap(account, reason, time_ms, time_ms, 1))

    def _add_gap(self, gap: LogGap) -> None:
        with self._gaps_lock:
            if len(self._gaps) >= GAPS_MAX and (gap.account, gap.reason) not in self._gaps:
                gap.account = lines.ALL_ACCOUNTS
            known = self._gaps.setdefault((gap.account, gap.reason), gap)
            if known is not gap:
                known.from_ms = min(known.from_ms, gap.from_ms)
                known.until_ms = max(known.until_ms, gap.until_ms)
                known.count += gap.count


def _encode_start(time_ms: int) -> bytes:
    return lines.encode(time_ms, {"account": lines.ALL_ACCOUNTS, "action": lines.START})
