"""Tests of the consistency levels with a frozen leader, no leader or no majority.

A leader that is frozen and resumed believes that it still leads until it sees a newer term.
"""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest
from tests.system.quorum.level_faults import frozen
from tests.system.quorum.levels import (
    ACCEPTED,
    ALICE,
    BOUNDED,
    LEASE,
    LINEARIZABLE,
    LOCAL,
    NO_COMMIT,
    NO_QUORUM,
    QUORUM,
    QUORUM_OF_MAJORITY,
    QUORUM_OF_ONE,
    SESSION,
    SHARD,
    STRONGER,
    assert_committed,
    assert_rejected,
    connect_to_node,
    count,
    leader_and_others,
    pin_to,
    read,
    wait_until_level_met,
    with_short_deadline,
    write,
)

from mailraft.client import AsyncClient, Consistency, LevelNotMetError, errors
from mailraft.cluster.local.cluster import LocalCluster

pytestmark = pytest.mark.timeout(120)

ROUNDS = 3
READS = 8  # This many reads per level start as soon as the leader resumes.
TIGHT: Any = {"consistency": Consistency.BOUNDED, "max_staleness_ms": 500}
MAJORITY_DOWN_READS_MIN = 10


async def test_a_leader_that_is_stopped_and_continued(
    cluster: LocalCluster, mail: AsyncClient
) -> None:
    """A resumed leader serves no stale read and accepts no write as the leader.

    While it is frozen, the other nodes serve every level that does not need all three replicas.
    """
    for _ in range(ROUNDS):
        leader, _ = await leader_and_others(cluster)
        async with connect_to_node(cluster, leader) as resumed:
            await read(resumed, LOCAL)  # Connect before the freeze.
            with frozen(cluster.pid_of(leader)):
                for args in QUORUM:
                    await assert_committed(mail, args)
                for args in STRONGER:
                    await assert_rejected(
                        write(mail, **with_short_deadline(args)), *NO_COMMIT, LevelNotMetError
                    )
                for args in (
                    LINEARIZABLE,
                    LEASE,
                    QUORUM_OF_ONE,
                    QUORUM_OF_MAJORITY,
                    SESSION,
                    BOUNDED,
                    LOCAL,
                ):
                    await read(mail, args)
                newest = await count(mail, LINEARIZABLE)
                await asyncio.sleep(TIGHT["max_staleness_ms"] / 1000)
            await assert_no_stale_reads(mail, leader, newest)
            stale = [assert_no_stale_write(resumed, args) for args in (*QUORUM, ACCEPTED)]
            await asyncio.gather(*stale)
        await cluster.wait_ready()
        for args in STRONGER:
            await wait_until_level_met(mail, args)


async def assert_no_stale_reads(mail: AsyncClient, node: int, newest: int) -> None:
    """Assert that the node serves LINEARIZABLE, LEASE, SESSION and BOUNDED reads up to date or not
    at all.
    """

    async def check_level(args: Any) -> None:
        for _ in range(READS):
            try:
                total = await count(mail, pin_to(node, args))
            except (*NO_QUORUM, errors.NotLeaderError, errors.ReplicaLaggingError):
                continue
            assert total >= newest, f"{args} returned {total} of {newest} messages"

    await asyncio.gather(*(check_level(args) for args in (LINEARIZABLE, LEASE, SESSION, TIGHT)))


async def assert_no_stale_write(resumed: AsyncClient, args: Any) -> None:
    """Assert that the former leader forwards a write to the new leader or rejects it."""
    try:
        receipt = await resumed.deliver(b"late", to=[ALICE], **with_short_deadline(args))
    except (*NO_COMMIT, errors.NotLeaderError):
        return
    assert await resumed.wait_committed(ALICE, receipt.request_id) or args is ACCEPTED


async def test_reads_through_an_election(cluster: LocalCluster, mail: AsyncClient) -> None:
    """QUORUM(2), SESSION and LOCAL reads are served while the shard has no leader."""
    two: Any = {**QUORUM_OF_MAJORITY, "replicas": 2}
    for _ in range(ROUNDS):
        leader, _ = await leader_and_others(cluster)
        for args in (two, SESSION, LOCAL):
            await read(mail, args)
        cluster.kill(leader)
        served, slowest_s = 0, 0.0
        while await cluster.leader_of(SHARD) is None:
            for args in (two, SESSION, LOCAL):
                start_s = time.monotonic()
                await read(mail, args)
                slowest_s = max(slowest_s, time.monotonic() - start_s)
            served += 1
        assert served, "inconclusive: the shard was never without a leader"
        print(f"the slowest read during the election took {slowest_s:.2f} s")
        cluster.start(leader)
        await cluster.wait_ready()


async def test_reads_with_a_majority_down(cluster: LocalCluster, mail: AsyncClient) -> None:
    """The last running replica keeps serving LOCAL and SESSION reads with its latest data."""
    leader, others = await leader_and_others(cluster)
    newest = (await write(mail)).served.index
    await read(mail, pin_to(others[1], SESSION))  # This replica now has the write.
    cluster.kill(leader)
    cluster.kill(others[0])
    end_s, reads = time.monotonic() + 4.0, 0
    while time.monotonic() < end_s:
        for args in (LOCAL, SESSION):
            assert (await read(mail, args)).index >= newest
        reads += 1
    assert reads >= MAJORITY_DOWN_READS_MIN
