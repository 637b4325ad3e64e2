"""Replacement of nodes and promotion of a witness in a cluster that is under load."""

from __future__ import annotations

import shutil

import pytest
from tests.system.faults.load import Load
from tests.system.faults.rows import verify_run
from tests.system.faults.test_growing_and_shrinking import wait_for_success
from tests.system.witness.layout import (
    FULL_NODES,
    WITNESS,
    assert_layout,
    connect_operator,
    wait_until_replicated,
)

from mailraft.cluster.local.cluster import LocalCluster
from mailraft.cluster.ops.operator import AdminClient

pytestmark = [pytest.mark.timeout(400), pytest.mark.slow]

WORKERS = 12
OPERATIONS = 200


async def replace_lost_node(
    cluster: LocalCluster, operator: AdminClient, load: Load, lost: int
) -> int:
    """Destroy a node, replace it with a new one of the same kind, and return the new number."""
    is_witness = lost in cluster.witnesses
    with load.history.fault():
        cluster.kill(lost)
        shutil.rmtree(cluster.data_folder(lost))
        cluster.forget(lost)
        await load.wait_for_more(OPERATIONS)
        new = await cluster.grow(witness=is_witness)
        await cluster.wait_ready()
        await wait_for_success(operator, await operator.decommission(lost))
    await wait_until_replicated(cluster)
    return new


async def test_every_machine_is_replaced(cluster: LocalCluster) -> None:
    """No write is lost while each machine is destroyed and replaced, the witness included."""
    async with (
        connect_operator(cluster) as operator,
        Load(cluster, seed=43, workers=WORKERS, pinned=False) as load,
    ):
        await wait_until_replicated(cluster)
        first, witness, second = [
            await replace_lost_node(cluster, operator, load, node)
            for node in (FULL_NODES[0], WITNESS, FULL_NODES[1])
        ]
        remark = f"outage began at {load.history.longest_outage()[1]:+.1f} s"
        await verify_run("every machine is replaced", cluster, load, remark)
    await assert_layout(cluster, [first, second], [witness])


async def test_witness_is_promoted(cluster: LocalCluster) -> None:
    """A witness that is killed during its promotion becomes a full node with all the mail."""
    async with (
        connect_operator(cluster) as operator,
        Load(cluster, seed=44, workers=WORKERS, pinned=False) as load,
    ):
        await wait_until_replicated(cluster)
        await load.wait_for_more(3 * OPERATIONS)
        with load.history.fault():
            job = await operator.promote(WITNESS)
            await load.wait_for_more(OPERATIONS // 4)
            cluster.kill(WITNESS)
            await load.wait_for_more(OPERATIONS)
            cluster.start(WITNESS)
            await wait_for_success(operator, job)
        await wait_until_replicated(cluster)
        await assert_layout(cluster, [*FULL_NODES, WITNESS], [])
        with load.history.fault():
            cluster.kill(FULL_NODES[0])
            cluster.forget(FULL_NODES[0])
            await load.wait_for_more(OPERATIONS)
        await verify_run("promotion, with a kill of the witness", cluster, load)
