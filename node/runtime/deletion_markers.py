"""Compacts the accounts of a shard after many of them have been deleted.

RocksDB keeps a marker for each deleted row until a compaction drops it, and a seek passes over all
markers before the next live row in one blocking call. In a shard with few live accounts, every scan
would therefore pause the node for a time that grows with the number of deleted ones.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary

from mailraft.common.background import BackgroundTask, OnFailure, run_in_thread
from mailraft.node.engine import keys
from mailraft.node.engine.store import NodeStore
from mailraft.node.mailstore.accounts import tombstones
from mailraft.node.replica.shard import Replica
from mailraft.node.replica.worklist import ReplicaWorklist

POLL_S: Final = 5.0
RETRY_S: Final = 300.0
DELETIONS_MIN = 500
# Each deletion pays for this much rewriting, so a shard with much mail is compacted less often.
BYTES_PER_DELETION = 64 * 1024
STEP_ACCOUNTS: Final = 100
PAUSE_FACTOR = 20  # The pause after a compaction is this multiple of its duration.


@dataclass(slots=True)
class _Progress:
    compacted_count: int  # The number of archived tombstones at the last compaction.
    checked_count: int  # That number when a compaction was last found to be too costly.


class MarkerCompactor:
    """Compacts a replica when it has the markers of more deleted accounts than live accounts.

    The count starts with the process. Older markers go with the next compaction or erasure.
    """

    def __init__(
        self, store: NodeStore, replicas: ReplicaWorklist, is_disk_full: Callable[[], bool]
    ) -> None:
        self._store = store
        self._replicas = replicas
        self._is_disk_full = is_disk_full
        self._progress: WeakKeyDictionary[Replica, _Progress] = WeakKeyDictionary()
        self._resume_s = 0.0

    def declare_task(self) -> BackgroundTask:
        return BackgroundTask(
            "deletion markers",
            self.run_round,
            interval_s=POLL_S,
            on_failure=OnFailure.RETRY,
            first_delay_s=0,
            retry_s=RETRY_S,
        )

    async def run_round(self) -> None:
        for replica in self._replicas.list_pending():
            if self._is_disk_full() or time.monotonic() < self._resume_s:
                return
            if not replica.stopped:
                await self._compact_if_due(replica)
            self._replicas.dismiss(replica)

    async def _compact_if_due(self, replica: Replica) -> None:
        count = tombstones.read_archive_record(replica.view).archived_count
        progress = self._progress.setdefault(replica, _Progress(count, count))
        deleted = count - progress.compacted_count
        # Checking again only after the deletions have doubled keeps its cost proportional to them.
        if deleted < max(DELETIONS_MIN, 2 * (progress.checked_count - progress.compacted_count)):
            return
        start, end = self._store.get_account_range(replica.group)
        size_bytes = await run_in_thread(self._store.estimate_compaction_bytes, start, end)
        allowed_bytes = min(deleted * BYTES_PER_DELETION, self._store.disk_usage().free_bytes // 2)
        if size_bytes > allowed_bytes or await _has_more_accounts(replica, deleted):
            progress.checked_count = count
            return
        start_s = time.monotonic()
        await run_in_thread(self._store.compact_state, start, end)
        end_s = time.monotonic()
        self._resume_s = end_s + PAUSE_FACTOR * (end_s - start_s)
        self._progress[replica] = _Progress(count, count)


async def _has_more_accounts(replica: Replica, count: int) -> bool:
    """Return whether a replica has more than `count` accounts, or has stopped."""
    start = b""
    while count >= 0 and not replica.stopped:
        rows = replica.view.read_first_rows(start, keys.SHARD_ROWS, STEP_ACCOUNTS)
        if not rows:
            return False
        count -= sum(keys.is_account_record(key) for key, _ in rows)
        start = keys.skip_account(rows[-1][0])
        await asyncio.sleep(0)
    return True
