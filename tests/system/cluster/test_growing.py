"""A real cluster grows and shrinks under load without losing data."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from pathlib import Path

import pytest
from tests.system.faults.load import Load
from tests.system.faults.rows import verify_run

from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import cluster_pb2, job_pb2

SHARDS = 4
JOB_DEADLINE_S = 60.0


def count_replicas(cluster_map: cluster_pb2.ClusterMap) -> Counter[int]:
    """Return the number of replicas that the cluster map assigns to each node."""
    return Counter(replica.node_id for shard in cluster_map.shards for replica in shard.replicas)


async def wait_for_success(operator: AdminClient, job: job_pb2.Job) -> None:
    """Wait for a job to finish and assert that it succeeded."""
    ended = await operator.wait_for_job(job.id, deadline_s=JOB_DEADLINE_S)
    assert ended.state == job_pb2.JOB_STATE_SUCCEEDED, ended


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_a_node_joins_takes_its_share_and_leaves_again(tmp_path: Path) -> None:
    """Adding a node, rebalancing and decommissioning under load keep every response correct.

    The decommissioned node holds no replica, and its process exits on its own.
    """
    async with LocalCluster(tmp_path, LocalOptions(nodes=3, shards=SHARDS)) as cluster:
        await cluster.wait_ready()
        async with (
            AdminClient(cluster.router_address, cluster.credentials()) as operator,
            Load(cluster, seed=5, workers=8) as load,
        ):
            await asyncio.sleep(1)
            joined = await cluster.grow()
            await cluster.wait_ready()
            planned = await operator.rebalance()
            await wait_for_success(operator, planned.job)
            shared = count_replicas(await operator.newest_map())
            assert shared[joined] == len(planned.moves) == SHARDS * 3 // 4
            assert set(shared.values()) == {3}
            started_s = time.monotonic()
            await wait_for_success(operator, await operator.decommission(1))
            left = await operator.newest_map()
            assert 1 not in count_replicas(left)
            assert 1 not in {replica.node_id for replica in left.meta.replicas}
            assert left.nodes[0].state == cluster_pb2.NODE_STATE_REMOVED
            print(f"decommissioned in {time.monotonic() - started_s:.1f} s")
            await cluster.stopped(1, deadline_s=20)
            assert await operator.jobs(open_only=True) == []
            await verify_run("join and leave", cluster, load, require_minimum=False)
            failed = [each for each in load.history.operations if each.error and not each.replica]
            assert not failed, failed[:3]
