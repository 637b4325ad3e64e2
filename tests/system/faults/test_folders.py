"""Fault tests with a data directory that is empty or belongs to another cluster."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from tests.system.faults.foreign import foreign_folder_refused
from tests.system.faults.load import Load, serves
from tests.system.faults.rows import judge, note

from mailraft.client import MailraftError
from mailraft.cluster.ops.local.cluster import LocalCluster

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

EMPTY_MAJORITY_S = 6.0
SERVES_LIMIT_S = 60.0


async def test_node_with_empty_directory_does_not_vote(cluster: LocalCluster) -> None:
    """A stale node and a node that lost its data directory cannot form a majority.

    Node 2 misses writes that nodes 1 and 3 acknowledge, and node 3 then loses its data. Only node 1
    has those writes, so nodes 2 and 3 must not elect a leader or serve requests without it.
    """
    async with Load(cluster, seed=17) as load:
        await load.more(300)
        with load.history.fault():
            cluster.kill(2)
            await load.more(500)
            cluster.kill(1)
            cluster.kill(3)
            shutil.rmtree(cluster.data_folder(3))
            cluster.start(2)
            cluster.start(3)
            await _nobody_leads(cluster)
            cluster.start(1)
            await cluster.wait_ready()
            again_s = await serves(cluster, 3, SERVES_LIMIT_S)
        await load.more(200)
        await judge("empty data directory", cluster, load, f"rebuilt after {again_s:.1f} s")


async def _nobody_leads(cluster: LocalCluster) -> None:
    loop = asyncio.get_running_loop()
    answered = False
    until_s = loop.time() + EMPTY_MAJORITY_S
    while loop.time() < until_s or not answered:
        assert loop.time() < until_s + 30, "nodes 2 and 3 do not respond"
        missing = await cluster._not_ready()  # This returns the reason.
        assert missing, "a node with an empty directory voted for a leader"
        answered = answered or missing.startswith("no leader")
        if not answered:
            until_s = loop.time() + EMPTY_MAJORITY_S
        await asyncio.sleep(0.1)
    assert not await cluster.leaders()
    async with cluster.client() as client:
        with pytest.raises(MailraftError):
            await client.deliver(b"x", to=["account-0"], deadline_s=2.0)


async def test_data_directory_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    """A node rejects another cluster's data directory with an error that gives the reason."""
    note("data directory of another cluster", f"rejected: {await foreign_folder_refused(tmp_path)}")
