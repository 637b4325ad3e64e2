"""Tells the time by the clocks of the nodes, because that of the backup host may be wrong."""

from __future__ import annotations

import time
from collections.abc import Iterable


class ClusterClock:
    """The median of the nodes' clocks, or the local clock until a node has reported its time."""

    def __init__(self) -> None:
        self._offset_ms: int | None = None  # This is relative to the monotonic clock.

    def observe(self, times_ms: Iterable[int]) -> None:
        """Adopt the times that the nodes have just reported. Earlier releases report 0."""
        known = [each for each in times_ms if each]
        if not known:
            return
        if len(known) % 2 == 0:
            known.append(time.time_ns() // 1_000_000)  # The local clock breaks the tie.
        median_ms = sorted(known)[len(known) // 2]
        self._offset_ms = median_ms - time.monotonic_ns() // 1_000_000

    def now_ms(self) -> int:
        if self._offset_ms is None:
            return time.time_ns() // 1_000_000
        return self._offset_ms + time.monotonic_ns() // 1_000_000
