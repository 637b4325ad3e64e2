"""Tracks which writes of the Raft steps are durable, and runs one flush at a time.

If the write-ahead log is damaged and the power fails within WATERMARK_S, the node can lose that
part of its log without noticing. Its peers still have those entries. The watermark reveals the loss
of older entries at startup, and the node is then repaired.
"""

from __future__ import annotations

import asyncio
import math
import statistics
from collections import deque
from collections.abc import Callable

from mailraft.node.common import failpoints
from mailraft.node.common.metrics import NodeMetrics
from mailraft.node.engine.store import NodeStore
from mailraft.node.runtime.disk_thread import DiskThread

# The longest time that flushed writes may remain uncovered by the watermark.
WATERMARK_S = 0.1
FLUSHES_KEPT = 16  # The reported flush time is the median of this many flushes.
IDLE_AFTER_S = 5.0  # After this time without a flush, test writes stand in for flushes.


class Flusher:
    """Flushes the store on the disk thread, and calls `on_finished` on the event loop afterwards.

    `written` and `durable` are values of `Ready.sequence`. After a failed flush, `error` is set and
    the process must exit, because it is unknown what is durable.
    """

    def __init__(
        self,
        store: NodeStore,
        metrics: NodeMetrics,
        now: Callable[[], float],
        on_finished: Callable[[], None],
    ) -> None:
        self._store, self._metrics, self._now, self._on_finished = store, metrics, now, on_finished
        self._disk = DiskThread(self._sync)
        self.written = self.durable = self._covered = 0
        self.error: BaseException | None = None
        self.is_flushing = False
        self.started_s = self.finished_s = now()
        self._durations_s: deque[float] = deque(maxlen=FLUSHES_KEPT)
        self._finished = asyncio.Event()

    @property
    def current_s(self) -> float:
        """The time that the flush in progress has taken so far, or 0 if there is none."""
        return self._now() - self.started_s if self.is_flushing else 0.0

    @property
    def median_s(self) -> float:
        """The median duration of recent flushes, which one slow flush out of two cannot raise."""
        return statistics.median_low(self._durations_s or (0.0,))

    def record_probe(self, duration_s: float) -> None:
        """Count a test write as a flush if the log is idle and the write was faster than usual.

        An idle node would otherwise count as slow, and lead no shard, long after its disk had
        recovered. A test write also creates a file, so a slow one says little about flushes.
        """
        is_idle = self._now() - self.finished_s >= IDLE_AFTER_S
        if is_idle and duration_s < self.median_s:
            self._durations_s.append(duration_s)

    def watermark_deadline_s(self) -> float:
        """Return the time at which a flush must start only to advance the watermark."""
        if self.is_flushing or not self._store.watermark_pending:
            return math.inf
        return self.finished_s + WATERMARK_S

    def start_if_needed(self) -> None:
        """Start a flush if one is needed and none is in progress. It covers all earlier writes."""
        if self.is_flushing:
            return
        now_s = self._now()
        if self.written > self.durable or now_s >= self.watermark_deadline_s():
            self.is_flushing, self._covered, self.started_s = True, self.written, now_s
            self._finished.clear()
            self._disk.start_flush(self._finish)

    async def flush(self) -> None:
        """Wait until all writes to the store so far are durable. Raises DiskError."""
        await self._disk.flush()

    async def wait_finished(self) -> None:
        """Wait for the flush in progress, if there is one."""
        if self.is_flushing:
            await self._finished.wait()

    def close(self) -> None:
        self._disk.close()

    def _sync(self) -> int:
        """Flush the store and return the durable sequence number. This runs on the disk thread."""
        start_s = self._now()
        failpoints.hit("journal.before_sync")
        sequence = self._store.flush()
        self._metrics.flush_seconds.observe(self._now() - start_s)
        failpoints.hit("journal.after_sync")
        return sequence

    def _finish(self, outcome: int | BaseException) -> None:
        self.is_flushing = False
        self._finished.set()
        if isinstance(outcome, BaseException):
            self.error = outcome
        else:
            self.durable, self.finished_s = self._covered, self._now()
            self._durations_s.append(self.finished_s - self.started_s)
        self._on_finished()
