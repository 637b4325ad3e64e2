"""Keeps the recovery point that the controller has last sent to this node.

It is kept only in memory, because a monotonic clock has no meaning after a restart.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from mailraft.internal.v1 import control_pb2
from mailraft.node.common.interfaces import GroupId


class LastRecoveryPoint:
    """The latest time for which this node's logs are known to have every acknowledged write."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._time_ms: int | None = None
        self._unknown_groups: frozenset[GroupId] = frozenset()

    def record(self, point: control_pb2.RecoveryPoint) -> None:
        self._time_ms = point.monotonic_ms
        self._unknown_groups = frozenset(point.unknown_groups)

    def measure_age_ms(self, group: GroupId) -> int | None:
        """Return how long ago that time was for a group, or None if it is unknown."""
        if self._time_ms is None or group in self._unknown_groups:
            return None
        age_ms = math.ceil(self._now_s() * 1000) - self._time_ms
        return age_ms if age_ms >= 0 else None
