"""The wall clock of a history, for all that reads one."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from mailraft.client.ids import request_ids

START_MS = 1_800_000_000_000


class Clock:
    """Stands still but for `pass_ms` and `set`."""

    def __init__(self) -> None:
        self.now_ms = START_MS

    def pass_ms(self, for_ms: int) -> None:
        self.now_ms += for_ms

    def _time_ns(self) -> int:
        return self.now_ms * 1_000_000

    def _time(self) -> float:
        return self.now_ms / 1000

    @contextmanager
    def everywhere(self) -> Iterator[None]:
        """What asks the system for the time is told this one; monotonic clocks go on."""
        with (
            mock.patch.object(time, "time_ns", self._time_ns),
            mock.patch.object(time, "time", self._time),
            # They never go back within a process, and another history may have been here before.
            mock.patch.object(request_ids, "_time_ms", 0),
        ):
            yield
