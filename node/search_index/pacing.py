"""Limits the share of CPU time that indexing takes while the node serves requests.

Indexing a message costs half as much as delivering it, and it holds the GIL. An idle node indexes
at full speed. A busy node defers the work at first, because bursts are short, and then takes a
growing share, so that the index is completed under any load.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable

# The node counts as busy for this long after a request or an applied entry.
BUSY_S = 0.25
# The share of a busy node's time, which grows from the first value to the second during RAMP_S.
SHARE_MIN, SHARE_MAX = 0.01, 0.1
RAMP_S = 300.0
PAUSE_MAX_S = 10.0  # A step holds a pinned view, so even a long step is not followed by more.


class IndexPacer:
    """Computes the pauses between the steps of indexing."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        self._active_s = -math.inf
        self._backlog_since_s = now()

    def note_activity(self) -> None:
        """Record that the node is serving a request or applying an entry."""
        self._active_s = self._now()

    def is_busy(self) -> bool:
        return self._now() < self._active_s + BUSY_S

    def begin_backlog(self) -> None:
        """Record that there is work again after the index was complete."""
        self._backlog_since_s = self._now()

    def compute_resume_s(self, step_end_s: float, cpu_s: float) -> float:
        """Return when the next step may start, given the end and the CPU time of the last one."""
        progress = min(1.0, (step_end_s - self._backlog_since_s) / RAMP_S)
        share = SHARE_MIN + progress * (SHARE_MAX - SHARE_MIN)
        pause_s = min(PAUSE_MAX_S, cpu_s * (1 / share - 1))
        return min(step_end_s + pause_s, self._active_s + BUSY_S)

    async def pause(self, cpu_s: float) -> None:
        """Wait after a step that used `cpu_s`, until the node is idle or has had its share."""
        end_s = self._now()
        # Timers have a resolution of one millisecond, so a shorter sleep would return at once.
        while (delay_s := self.compute_resume_s(end_s, cpu_s) - self._now()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(max(delay_s, 0.001))
