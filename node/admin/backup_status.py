"""Keeps the last report of the backup service, whose age shows whether that service has died."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from mailraft.common import private_files
from mailraft.internal.v1.backup_status_pb2 import BackupStatus
from mailraft.wire import errors

FILE_NAME = "backup-status"
STATUS_BYTES_MAX = 256 * 1024
# A report in which only the lags have changed is written to the disk this often.
SAVE_S = 30.0
_TIME_BYTES = 8


class BackupStatusFile:
    """The report in a node's data directory. The other nodes stand in for a damaged file."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        self._mutex = threading.Lock()
        self._latest: tuple[BackupStatus, float] | None = None  # With its monotonic time.
        self._saved: BackupStatus | None = None
        self._save_due_s = -math.inf
        with suppress(OSError, DecodeError):
            data = self._path.read_bytes()
            age_s = max(0.0, time.time() - int.from_bytes(data[:_TIME_BYTES]) / 1000)
            self._latest = (BackupStatus.FromString(data[_TIME_BYTES:]), time.monotonic() - age_s)

    def read(self) -> BackupStatus | None:
        """Return the last report with its age, or None if the node has never received one."""
        if self._latest is None:
            return None
        reported, received_s = self._latest
        status = BackupStatus()
        status.CopyFrom(reported)
        status.age_ms = int((time.monotonic() - received_s) * 1000)
        return status

    def record(self, status: BackupStatus) -> None:
        """Replace the report. This method blocks. Raises BadFieldError or OSError."""
        data = status.SerializeToString()
        if len(data) > STATUS_BYTES_MAX:
            raise errors.BadFieldError(f"the status is larger than {STATUS_BYTES_MAX} bytes")
        problems = BackupStatus.FromString(data)
        for shard in problems.shards:
            shard.ClearField("lag_ms")
        with self._mutex:
            self._latest = (status, time.monotonic())
            if problems != self._saved or time.monotonic() >= self._save_due_s:
                time_ms = time.time_ns() // 1_000_000
                private_files.replace(self._path, time_ms.to_bytes(_TIME_BYTES) + data)
                self._saved = problems
                self._save_due_s = time.monotonic() + SAVE_S


class BackupStatusCollector(Collector):
    """Exports the last report of the backup service. Without one, the metrics have no samples."""

    def __init__(self, read: Callable[[], BackupStatus | None]) -> None:
        self._read = read

    def collect(self) -> Iterator[Metric]:
        def create_gauge(name: str, documentation: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(f"mailraft_backup_{name}", documentation, labels=["shard"])

        lag = create_gauge(
            "lag_seconds", "Time since the shard's log was last archived to its end."
        )
        gap_open = create_gauge(
            "gap_open",
            "1 if the shard's current state cannot be restored until the next base backup.",
        )
        gaps = create_gauge("gaps", "Gaps in the shard's archived log.")
        damaged = create_gauge(
            "damaged", "1 if a backup file of the shard is lost and could not be rewritten."
        )
        failing = create_gauge("failing", "1 if the last base backup failed or is incomplete.")
        omitted = create_gauge(
            "omitted_bodies", "Bodies that the newest backup omits, because they were unreadable."
        )
        blocked = create_gauge("prune_blocked", "1 if the last prune of the backup store failed.")
        status = self._read() or BackupStatus()
        for shard in status.shards:
            label = [str(shard.group)]
            lag.add_metric(label, (shard.lag_ms + status.age_ms) / 1000)
            gap_open.add_metric(label, shard.has_open_gap)
            gaps.add_metric(label, shard.gaps)
            damaged.add_metric(label, shard.is_damaged)
            failing.add_metric(label, bool(status.backup_problem))
            omitted.add_metric(label, shard.omitted_bodies)
            blocked.add_metric(label, bool(status.prune_problem))
        yield from (lag, gap_open, gaps, damaged, failing, omitted, blocked)
