"""Returns the disk space of removed, replaced and pruned replicas to the file system.

Deleting a replica only writes range tombstones, and its bodies share their blob files with those of
the other replicas. The hourly garbage collection would leave them there, because a rebalance rarely
moves a third of a node's data. Markers in the store let the work continue after a restart.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import time

from mailraft.node.common.timer import Sleep
from mailraft.node.engine.errors import CorruptionError, DiskError
from mailraft.node.engine.store import NodeStore

log = logging.getLogger(__name__)

POLL_S, RETRY_S = 10.0, 60.0
# At this fraction of garbage, freeing one more byte would require copying nineteen.
GARBAGE_RATIO_AFTER_REMOVAL = 0.05


async def reclaim_dropped_replicas(store: NodeStore, sleep: Sleep) -> None:
    """Reclaim disk space whenever the data of a replica was deleted. Runs until cancelled."""
    is_complete, next_collection_s = True, 0.0
    while True:
        await sleep(POLL_S if is_complete else RETRY_S)
        store.drop_retired()
        if store.has_retired and time.monotonic() >= next_collection_s:
            # The traceback of a failed call can hold a view in a reference cycle, which a quiet
            # node would not collect for hours.
            gc.collect()
            next_collection_s = time.monotonic() + RETRY_S
        try:
            is_complete = await reclaim_once(store)
        except (CorruptionError, DiskError) as error:
            is_complete = False
            log.warning("cannot reclaim the disk space of removed replicas now: %s", error)


async def reclaim_once(store: NodeStore) -> bool:
    """Reclaim the disk space of all deleted generations, and return whether that succeeded.

    Garbage collection pauses while a checkpoint shares the files or the disk lacks working space.
    """
    store.drop_retired()  # An idle node runs no Raft step, which would do this.
    markers = store.list_dropped()
    if not markers:
        return True
    await asyncio.to_thread(store.flush_memtables)  # The write-ahead log holds bodies too.
    for marker in markers:
        await asyncio.to_thread(store.compact_dropped, marker)
    while True:
        start_s = time.monotonic()
        if not await asyncio.to_thread(store.collect_garbage, GARBAGE_RATIO_AFTER_REMOVAL):
            break
        await asyncio.sleep(time.monotonic() - start_s)  # Leave half of the disk's time to mail.
    if store.measure_garbage_ratio() > GARBAGE_RATIO_AFTER_REMOVAL:
        return False
    store.forget_dropped(markers)
    log.info("reclaimed the disk space of removed, replaced or pruned replicas")
    return True
