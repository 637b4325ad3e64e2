"""A cancellation that coincides with a new cluster map is not lost, so a node always stops.

The tasks that follow the cluster map wait in endless loops, and shutdown waits for those tasks, so
one lost cancellation would block shutdown forever.
"""

from __future__ import annotations

import asyncio
import time

import pytest
from tests.unit.node.consensus.test_reads import new_replica

from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.control.topology.maps import ClusterMaps
from mailraft.v1 import cluster_pb2


@pytest.mark.parametrize("iterations", range(4))
async def test_waiting_for_a_newer_map_never_loses_a_cancellation(iterations: int) -> None:
    """A task that is cancelled up to three iterations after a map arrives ends as cancelled."""
    node = cluster_pb2.Node(id=1, name="n1", address="127.0.0.1:1", weight_milli=1000)
    maps = ClusterMaps(mapfile.make([node], 1), 1)
    newer = cluster_pb2.ClusterMap()
    newer.CopyFrom(maps.current())
    newer.epoch += 1

    waiter = asyncio.create_task(maps.wait_newer(maps.epoch, 30.0))
    for _ in range(3):
        await asyncio.sleep(0)
    assert maps.install(newer)
    for _ in range(iterations):
        await asyncio.sleep(0)
    was_running = waiter.cancel()
    await asyncio.wait([waiter])
    assert waiter.cancelled() == was_running


async def test_waiting_for_an_applied_entry_never_loses_a_cancellation() -> None:
    """A task that is cancelled just as an entry is applied ends as cancelled."""
    replica = new_replica()
    waiter = asyncio.create_task(replica.wait_applied(deadline_s=time.monotonic() + 30.0))
    await asyncio.sleep(0)
    replica._notify_applied()
    assert waiter.cancel()
    await asyncio.wait([waiter])
    assert waiter.cancelled()
