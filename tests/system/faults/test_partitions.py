"""Fault tests with network partitions and delays between nodes."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from tests.system.faults.history import OperationKind
from tests.system.faults.load import ACCOUNTS, Load
from tests.system.faults.network import Direction, ProxiedCluster, both_ways
from tests.system.faults.rows import verify_run

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

ELECTION_DEADLINE_S = 30.0
CUT_S = 6.0


def directions(partition: str, leader: int, others: list[int]) -> set[Direction]:
    """Return the directions to cut for a partition type, relative to the leader of shard 1."""
    match partition:
        case "halves":
            return both_ways(others[:1], [leader, *others[1:]])
        case "isolated leader":
            return both_ways([leader], others)
        case "leader cannot send":
            return {(leader, other) for other in others}
        case "leader cannot receive":
            return {(other, leader) for other in others}
        case _:
            return both_ways([leader], others[:1])


PARTITIONS = ("halves", "isolated leader", "leader cannot send", "leader cannot receive", "bridge")


@pytest.mark.parametrize("kind", PARTITIONS)
async def test_partition(proxied: ProxiedCluster, kind: str) -> None:
    """During two partitions, the majority keeps accepting writes and the history is linearizable.

    Clients can reach every node throughout.
    """
    async with Load(proxied, seed=40 + PARTITIONS.index(kind)) as load:
        await load.wait_for_more(200)
        for _ in range(2):
            async with asyncio.timeout(ELECTION_DEADLINE_S):
                # The controller moves leaders back after a partition, so there may be none.
                while (leader := await proxied.leader_of(1)) is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            others = [node for node in proxied.nodes if node != leader]
            with load.history.fault():
                await proxied.network.cut(directions(kind, leader, others))
                await asyncio.sleep(CUT_S)
                await proxied.network.heal()
            await load.wait_for_more(200)
        _, after_s = load.history.longest_outage()
        remark = f"twice {CUT_S:.0f} s; outage began at {after_s:+.1f} s"
        await verify_run(f"partition: {kind}", proxied, load, remark)
    for cut_s, healed_s in load.history.faults:
        written = {
            each.account
            for each in load.history.acknowledged()
            if each.kind is OperationKind.DELIVER and cut_s < each.start_s and each.end_s < healed_s
        }
        assert written == set(ACCOUNTS), "an account accepted no write during the partition"


DELAY_S = 0.3
ROUNDS = 8


async def test_delays_and_cuts(proxied: ProxiedCluster) -> None:
    """Random link cuts and delays of up to 0.3 s cause no stale read, loss or duplicate."""
    rng = Random(6)
    every = sorted(both_ways(proxied.nodes, proxied.nodes))
    async with Load(proxied, seed=6) as load:
        await load.wait_for_more(200)
        with load.history.fault():
            proxied.network.delay(DELAY_S)
            for _ in range(ROUNDS):
                await proxied.network.cut(rng.sample(every, rng.randint(0, 3)))
                await asyncio.sleep(rng.uniform(0.3, 2.0))
                await proxied.network.heal()
                await asyncio.sleep(rng.uniform(0.3, 2.0))
            proxied.network.delay(0.0)
        await load.wait_for_more(400)
        await verify_run("delays and cuts", proxied, load, f"{ROUNDS} rounds")
