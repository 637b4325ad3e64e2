"""Decides when the backup service takes a base backup and prunes its store.

Intervals are measured with the monotonic clock, so a jump of the date takes no additional backup,
which would push an older one out of the store.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from mailraft.cluster.backup.cluster_clock import ClusterClock
from mailraft.cluster.backup.compaction import describe_compaction_problems
from mailraft.cluster.backup.concurrency import call_in_thread, call_store
from mailraft.cluster.backup.format.manifest import format_conflict_name, list_intact_backups
from mailraft.cluster.backup.format.store import BackupStore, StoreUnavailableError
from mailraft.cluster.backup.last_copies import describe_last_copies
from mailraft.cluster.backup.prune import prune
from mailraft.cluster.errors import ClusterError

log = logging.getLogger(__name__)

PRUNE_RETRY_S = 60.0
# A prune may fail only after it has read a whole backup, so the delay grows with its duration.
PRUNE_RETRY_FACTOR = 20
# The age of a backup that is dated further in the future than this is unknown.
CLOCK_MARGIN_S = 60.0


@dataclass(frozen=True, slots=True)
class BackupSchedule:
    """The interval between scheduled base backups, and the numbers of backups to keep."""

    every_s: float = 0.0  # 0 disables scheduled backups.
    keep: int = 0  # 0 keeps all backups.
    weekly: int = 0
    monthly: int = 0


class BackupTimer:
    """Tracks the age of the newest backup in a store."""

    def __init__(self, store: BackupStore, cluster_id: str, clock: ClusterClock) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._clock = clock
        self._newest_id = ""
        self._began_s = -math.inf

    def record(self, backup_id: str, began_s: float) -> None:
        self._newest_id = backup_id
        self._began_s = began_s

    async def is_due(self, every_s: float) -> bool:
        # This runs at every poll, so the manifests are read only when a backup seems to be due.
        if not every_s or time.monotonic() < self._began_s + every_s:
            return False
        store = self._store
        manifests, _ = await call_store(store, list_intact_backups, store, self._cluster_id)
        if manifests and manifests[-1].id != self._newest_id:
            age_s = (self._clock.now_ms() - manifests[-1].began_ms) / 1000
            if age_s >= -CLOCK_MARGIN_S:
                self.record(manifests[-1].id, time.monotonic() - max(0.0, age_s))
        return time.monotonic() >= self._began_s + every_s


class ScheduledPrune:
    """Prunes a store, and remembers why that failed and when to try again."""

    def __init__(
        self, store: BackupStore, cluster_id: str, needs_backup: Callable[[], bool] = lambda: False
    ) -> None:
        """Prepare the prunes. A compaction ends early once `needs_backup` returns True."""
        self._store = store
        self._cluster_id = cluster_id
        self._needs_backup = needs_backup
        self.problem = ""
        self.retry_s = math.inf

    async def resume(self, *, has_damaged_manifest: bool) -> None:
        """Schedule an attempt if the store is blocked, so that a restart clears no alarm."""
        conflict = format_conflict_name(self._cluster_id)
        if has_damaged_manifest or await call_store(self._store, self._store.has, conflict):
            self.retry_s = -math.inf

    async def run(self, schedule: BackupSchedule, verified_id: str = "") -> None:
        """Prune the store. Raises StoreUnavailableError."""
        self.retry_s = math.inf
        if not schedule.keep:
            return
        start_s = time.monotonic()
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"

        def should_stop() -> bool:
            # A compaction can take hours, and a service that is stopped has a log to archive.
            return task.cancelling() > 0 or self._needs_backup()

        call = partial(
            prune,
            weekly=schedule.weekly,
            monthly=schedule.monthly,
            verified_id=verified_id,
            should_stop=should_stop,
        )
        try:
            result = await call_in_thread(call, self._store, self._cluster_id, schedule.keep)
        except StoreUnavailableError:
            raise
        except (ClusterError, OSError) as error:
            log.warning("nothing was pruned: %s; see docs/backup.md", error)
            self.problem = str(error)
            delay_s = max(PRUNE_RETRY_S, PRUNE_RETRY_FACTOR * (time.monotonic() - start_s))
            self.retry_s = time.monotonic() + delay_s
        else:
            self.problem = describe_last_copies(result.last_copies) if result.last_copies else ""
            if result.compaction_problems:
                warning = describe_compaction_problems(result.compaction_problems)
                log.warning("%s", warning)
                self.problem = self.problem or warning
