"""A short selection from `make faults` (tests/system/faults) that runs with the main suite."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.system.faults.foreign import assert_foreign_directory_rejected
from tests.system.faults.load import Load
from tests.system.faults.rows import verify_run

from mailraft.cluster.local.cluster import LocalCluster

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(120), pytest.mark.slow]


def has_tunnel_to(node: int, load: Load) -> bool:
    """Return whether a client has an open tunnel to the node, which killing the node will break."""
    for client in load._clients:
        if dispatcher := client._transport.dispatcher:
            address = dispatcher.table.topology.nodes[node].address
            tunnel = dispatcher.nodes.pool.get_connection(address)._tunnel
            if tunnel is not None and tunnel.accepts(0):
                return True
    return False


async def test_kill_a_leader_under_recorded_load(cluster: LocalCluster) -> None:
    """After SIGKILL of a leader, the history is linearizable and no write is lost or duplicated."""
    async with Load(cluster, seed=1) as load:
        await load.wait_for_more(300)
        leader = await cluster.leader_of(1)
        assert leader is not None
        while not has_tunnel_to(leader, load):
            await load.wait_for_more(20)
        with load.history.fault():
            cluster.kill(leader)
            await load.wait_for_more(300)
            cluster.start(leader)
            await cluster.wait_ready()
        await load.wait_for_more(350)
        await verify_run("kill -9 of a leader", cluster, load)


async def test_data_directory_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    """A node does not start on another cluster's data directory and does not modify it."""
    assert await assert_foreign_directory_rejected(tmp_path)
