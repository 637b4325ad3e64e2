"""Removes the records of the deletion log that have reached its maximum age.

Rotation by size alone would keep the names of a small site's accounts and mailboxes for decades.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.node.audit.writer import DeletionLogWriter
from mailraft.node.mailstore.clock.jumps import ClockJumps
from mailraft.node.replica.shard import Replica

MAX_DAYS_DEFAULT: Final = 400  # A yearly audit still finds the whole year.
DAY_MS: Final = 86_400_000
POLL_S: Final = 20.0
RETRY_S: Final = 300.0
SHARDS_ASKED_MAX: Final = 16


class DeletionLogExpiry:
    """Expires old records once a day, and measures their age as the node's shards do.

    `replicas` returns none while the node's clock is in doubt.
    """

    def __init__(
        self,
        writer: DeletionLogWriter,
        max_days: int,
        replicas: Callable[[], Iterable[Replica]],
        wall_ms: Callable[[], int],
    ) -> None:
        self._writer = writer
        self._max_age_ms = max_days * DAY_MS
        self._replicas = replicas
        self._wall_ms = wall_ms
        self._last_run_ms = 0

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "deletion log expiry",
            self.run_round,
            interval_s=POLL_S,
            on_failure=OnFailure.RETRY,
            retry_s=RETRY_S,
        )

    async def run_round(self) -> None:
        now_ms = self._wall_ms()
        if 0 <= now_ms - self._last_run_ms < DAY_MS:
            return
        # The shards leave out the jumps of the clock, so a wrong date does not empty the log.
        cutoffs_ms = [
            ClockJumps.read(each.view, now_ms).compute_cutoff_ms(self._max_age_ms)
            for each in islice(self._replicas(), SHARDS_ASKED_MAX)
        ]
        if cutoffs_ms:
            await run_in_thread(self._writer.expire, max(0, min(cutoffs_ms)))
            self._last_run_ms = now_ms
