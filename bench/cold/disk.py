"""Measures how much disk space a replica needs, and for what."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass
from statistics import mean

from tests.system.cold.control import list_full_nodes
from tests.system.witness.layout import wait_until_replicated

from bench.cold.progress import report
from bench.compare import search_index
from bench.harness import MIB
from bench.witness import measure_directory_mib
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops import metrics
from mailraft.node.engine import keys

DEADLINE_S = 900.0
# The nodes check for reclaimable space periodically, so a pause this long does not mean the end.
RECLAIM_PAUSE_S = 150.0
RECLAIMED_SHARE = 0.99
POLL_INTERVAL_S = 2.0
_TABLES, _BLOBS = "mailraft_disk_table_bytes", "mailraft_disk_blob_bytes"


@dataclass(frozen=True, slots=True)
class ReplicaDisk:
    """The mean disk usage of the full nodes, in bytes.

    `running_bytes` is the size of the data directory before a restart. The other sizes are taken
    after the restart, which writes the memtables to tables and empties the write-ahead logs.
    """

    running_bytes: float
    total_bytes: float
    body_bytes: float
    row_bytes: float
    index_bytes: float

    @property
    def mail_bytes(self) -> float:
        """The part that grows with the mail, unlike the logs, whose size is bounded."""
        return self.body_bytes + self.row_bytes + self.index_bytes


def measure_directories(cluster: LocalCluster, pattern: str = "*") -> float:
    """Return the mean allocated size of the full nodes' files that match a pattern, in bytes."""
    directories = map(cluster.data_folder, list_full_nodes(cluster))
    return MIB * mean(measure_directory_mib(each, pattern) for each in directories)


async def wait_for_index(cluster: LocalCluster) -> None:
    """Wait until the search index of every full node is complete."""
    async with asyncio.timeout(DEADLINE_S):
        await asyncio.sleep(POLL_INTERVAL_S)  # Indexing starts after a delay.
        while await search_index.has_backlog(_list_metrics_addresses(cluster)):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)


async def wait_until_reclaimed(cluster: LocalCluster, body_bytes: float) -> None:
    """Wait until the nodes have freed the `body_bytes` that they held, or free no more of them."""
    least_bytes, since_s = float("inf"), time.monotonic()
    while time.monotonic() - since_s < RECLAIM_PAUSE_S:
        left_bytes = measure_directories(cluster, "*.blob")
        if left_bytes <= (1 - RECLAIMED_SHARE) * body_bytes:
            return
        if left_bytes < least_bytes:
            report(f"a replica still has {left_bytes / 1e6:,.0f} MB of blob files")
            least_bytes, since_s = left_bytes, time.monotonic()
        await asyncio.sleep(POLL_INTERVAL_S)


async def measure(cluster: LocalCluster) -> ReplicaDisk:
    """Restart the full nodes, which also empties their caches, and measure their disk usage."""
    running_bytes = measure_directories(cluster)
    for node in list_full_nodes(cluster):
        cluster.terminate(node)
        await cluster.stopped(node)
        cluster.start(node)
        await wait_until_replicated(cluster)
    await wait_for_index(cluster)
    scrapes = (await metrics.scrape_all(_list_metrics_addresses(cluster))).values()
    if not all(each.samples for each in scrapes):
        raise RuntimeError("a node did not send its metrics")
    return ReplicaDisk(
        running_bytes,
        measure_directories(cluster),
        mean(each.total(_BLOBS) + each.total(_TABLES, family=keys.BODY) for each in scrapes),
        mean(each.total(_TABLES, family=keys.STATE) for each in scrapes),
        mean(each.total(search_index.SIZE) for each in scrapes),
    )


def _list_metrics_addresses(cluster: LocalCluster) -> list[str]:
    return [cluster.metrics_address(f"n{node}") for node in list_full_nodes(cluster)]
