"""Measures how long a log entry spends in each stage, from the RPC's arrival to its response.

A leader records these times for every entry, at the cost of a few clock readings regardless of the
entry's contents. Metrics and the slow log use them, and tracing builds its spans from them
afterwards.

The trace of one delivery has 17 spans across a client, a router, a leader and two followers. Summed
over all processes, tracing adds about 0.01 ms of CPU time to a delivery when it is disabled, 0.1 ms
when the delivery is not sampled, and 1 ms when it is sampled.

Opening each span around the code that it measures was rejected, because it would add tracing code
to consensus and to the storage engine.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from mailraft.wire import tracing
from mailraft.wire.server import call_stats

QUEUE, FLUSH, REPLICATION, APPLY = STAGES = ("queue", "flush", "replication", "apply")
# This limit on entries that await a flush is higher than a node can reach. Beyond it, the flush of
# the oldest entry is not timed.
UNFLUSHED_MAX = 65_536


@dataclass(slots=True)
class EntryTimes:
    """The times at which a log entry completed each stage, on the node's monotonic clock.

    A value of 0 means that the stage is not complete yet.
    """

    written_s: float = 0.0  # Appended to the log and written, but not yet synced.
    flushed_s: float = 0.0
    committed_s: float = 0.0
    applied_s: float = 0.0
    apply_duration_s: float = 0.0  # The time spent on applying the entry, without any waits.

    def stages(self, since_s: float) -> list[tuple[str, float, float]]:
        """Return consecutive (stage, start, end) tuples for a command that arrived at `since_s`.

        If a majority committed the entry before the local flush finished, the flush stage ends at
        the commit, because nothing waited for the flush after that.
        """
        flushed_s = min(self.flushed_s or self.committed_s, self.committed_s)
        boundaries = (since_s, self.written_s, flushed_s, self.committed_s, self.applied_s)
        return [
            (name, boundaries[i], max(boundaries[i], boundaries[i + 1]))
            for i, name in enumerate(STAGES)
        ]


class FlushTimer:
    """Tracks log entries that are written but not yet durable, to time their flush."""

    def __init__(self) -> None:
        self._unflushed: deque[tuple[int, EntryTimes]] = deque(maxlen=UNFLUSHED_MAX)

    def record_write(self, sequence: int, times: EntryTimes, now_s: float) -> None:
        times.written_s = now_s
        self._unflushed.append((sequence, times))

    def record_flush(self, durable: int, now_s: float) -> None:
        """Record the flush time of the log entries in all disk writes numbered up to `durable`."""
        while self._unflushed and self._unflushed[0][0] <= durable:
            self._unflushed.popleft()[1].flushed_s = now_s


def report_stages(shard: int, since_s: float, times: EntryTimes, *, now_s: float) -> None:
    """Report the stage durations of a log entry to the current RPC and to its trace."""
    stages = times.stages(since_s)
    call = call_stats.get_current_call()
    if call is not None:
        call.record_commit(shard, {name: end_s - start_s for name, start_s, end_s in stages})
    parent = tracing.recorded_traceparent()
    if parent:
        for name, start_s, end_s in stages:
            tracing.record_finished_span(parent, name, start_s, end_s, now_s=now_s)
