"""Waits until a new cluster of real processes could recover its meta group from any node."""

from __future__ import annotations

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops import metrics
from waiting import wait_until

# A new log ends at index 1, and the first leader's own entry precedes the cluster map.
BOOTSTRAP_INDEX = 3
DEADLINE_S = 60.0


async def wait_for_meta_log(cluster: LocalCluster) -> None:
    """Wait until every node has entries of the meta group, which `wait_ready` does not require."""

    async def has_entries() -> bool:
        addresses = [cluster.metrics_address(f"n{node}") for node in cluster.nodes]
        scrapes = await metrics.scrape_all(addresses)
        indexes = [each.total("mailraft_shard_last_index", shard="0") for each in scrapes.values()]
        return min(indexes) >= BOOTSTRAP_INDEX

    await wait_until(has_entries, DEADLINE_S, poll_s=0.1)
