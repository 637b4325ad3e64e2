"""Tests of LEASE reads on a leader that was frozen for longer than its lease."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.system.faults.network import ProxiedCluster, both_ways
from tests.system.quorum.level_faults import frozen, mutant_cluster
from tests.system.quorum.levels import (
    ALICE,
    ELECTION_TIMEOUT_S,
    LEASE,
    NO_QUORUM,
    connect_to_node,
    count,
    leader_and_others,
    write,
)

from mailraft.client import AsyncClient, errors
from mailraft.cluster.ops.metrics import scrape

pytestmark = pytest.mark.timeout(120)

READS = 8


async def wait_for_lease(cluster: ProxiedCluster, node: int, mail: AsyncClient) -> None:
    """Read at LEASE until the node reports that it has served a read under its lease."""
    async with asyncio.timeout(ELECTION_TIMEOUT_S):
        while True:
            await count(mail, LEASE)
            metrics = await scrape(cluster.metrics_address(f"n{node}"))
            if metrics.total("mailraft_shard_lease_checks_total", outcome="valid"):
                return


async def count_stale_reads(cluster: ProxiedCluster) -> int:
    """Freeze a leader that holds a lease, write elsewhere, and count its stale reads afterwards.

    The leader is also cut off from its peers, so that only its clock can end the lease. The reads
    are sent while it is frozen, so that they are the first thing that it sees.
    """
    async with cluster.client(deadline_s=ELECTION_TIMEOUT_S) as mail:
        await mail.create_account(ALICE)
        leader, others = await leader_and_others(cluster)
        async with connect_to_node(cluster, leader) as old_leader:
            await wait_for_lease(cluster, leader, old_leader)
            with frozen(cluster.pid_of(leader)):
                await cluster.network.cut(both_ways([leader], others))
                await write(mail)
                assert await count(mail, LEASE) == 1
                reads = asyncio.gather(
                    *(count(old_leader, LEASE) for _ in range(READS)), return_exceptions=True
                )
                await asyncio.sleep(0.1)
            results = await reads
    rejections = (*NO_QUORUM, errors.NotLeaderError)
    assert all(each == 0 or isinstance(each, rejections) for each in results), results
    return results.count(0)


async def test_a_frozen_leader_serves_no_stale_read(proxied: ProxiedCluster) -> None:
    """A leader that resumes after its lease has expired rejects LEASE reads."""
    assert await count_stale_reads(proxied) == 0


async def test_a_lease_that_never_expires_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same procedure finds stale reads if a leader does not check the expiry of its lease."""
    async with mutant_cluster("lease_never_expires", tmp_path / "cluster", monkeypatch) as cluster:
        assert await count_stale_reads(cluster) > 0
