"""Tests of EACH_ZONE and of counts above a majority, with five voters in three zones."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from tests.system.quorum.levels import (
    ALICE,
    LEASE,
    LINEARIZABLE,
    LOCAL,
    QUORUM_OF_MAJORITY,
    SESSION,
    assert_committed,
    assert_rejected,
    connected,
    leader_and_others,
    read,
    wait_until_level_met,
    with_short_deadline,
    write,
)

from mailraft.client import Ack, AsyncClient, Consistency, errors
from mailraft.cluster.control.topology import mapfile
from mailraft.cluster.local import ports
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.node.common.interfaces import replica_id
from mailraft.router.core.ring import WEIGHT_SHARE_MILLI
from mailraft.v1 import cluster_pb2, error_pb2

pytestmark = pytest.mark.timeout(200)

ZONES = {1: "north", 2: "north", 3: "south", 4: "south", 5: "west"}
EACH_ZONE: Any = {"ack": Ack.EACH_ZONE}
ALL: Any = {"ack": Ack.ALL}


def replicas(number: int) -> Any:
    """Return the arguments for a write at level REPLICAS(number)."""
    return {"ack": Ack.REPLICAS, "replicas": number}


def quorum(number: int) -> Any:
    """Return the arguments for a read at level QUORUM(number)."""
    return {"consistency": Consistency.QUORUM, "replicas": number}


def zoned_map() -> cluster_pb2.ClusterMap:
    """Return a cluster map with one shard that has a voter on each of the five nodes."""
    nodes = [
        cluster_pb2.Node(
            id=number,
            name=f"n{number}",
            address=f"{ports.LOOPBACK}:{port}",
            state=cluster_pb2.NODE_STATE_ACTIVE,
            weight_milli=WEIGHT_SHARE_MILLI,
            zone=ZONES[number],
        )
        for number, port in zip(ZONES, ports.choose(len(ZONES)), strict=True)
    ]
    cluster_map = mapfile.make(nodes, 1)
    del cluster_map.shards[0].replicas[:]
    for number in ZONES:
        cluster_map.shards[0].replicas.add(
            replica_id=replica_id(number, mapfile.FIRST_INCARNATION),
            node_id=number,
            role=cluster_pb2.REPLICA_ROLE_VOTER,
        )
    return cluster_map


@pytest.fixture
async def zoned(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of five nodes and a router."""
    directory = tmp_path / "cluster"
    for number in ZONES:  # A node without a data directory would not be started.
        (directory / f"n{number}" / "data").mkdir(parents=True)
    mapfile.save(directory / "map.json", zoned_map())
    async with LocalCluster(directory, LocalOptions()) as running:
        await running.wait_ready()
        yield running


@pytest.fixture
async def mail(zoned: LocalCluster) -> AsyncIterator[AsyncClient]:
    """Yield a client of `zoned` whose account has one message."""
    async with connected(zoned) as client:
        yield client


async def start_node(cluster: LocalCluster, node: int) -> None:
    """Start a node and wait until it listens, so that its startup does not count as catching up."""
    cluster.start(node)
    while node not in await cluster.maps([node]):  # noqa: ASYNC110  # No event signals this.
        await asyncio.sleep(0.1)


async def missing_zones(mail: AsyncClient) -> list[str]:
    """Assert that EACH_ZONE writes are rejected, and return the zones reported as missing.

    A delivery result has no error details, so it names the zones in its message.
    """
    unavailable = errors.QuorumUnavailableError
    delivery = await assert_rejected(write(mail, **with_short_deadline(EACH_ZONE)), unavailable)
    other = await assert_rejected(
        mail.create_mailbox(ALICE, "Sent", **with_short_deadline(EACH_ZONE)), unavailable
    )
    assert isinstance(other.detail, error_pb2.QuorumUnavailable)
    zones = list(other.detail.missing_zones)
    assert f"no replica is reachable in zone {', '.join(zones)}" in delivery.message
    return zones


async def test_each_zone_is_rejected_when_a_zone_is_down(
    zoned: LocalCluster, mail: AsyncClient
) -> None:
    """EACH_ZONE needs one voter per zone, and its error names any zone that has none.

    Levels that the remaining voters can meet keep working.
    """
    _, others = await leader_and_others(zoned)
    for args in (EACH_ZONE, ALL, replicas(4), replicas(5)):
        await assert_committed(mail, args)

    shared = next(node for node in others if ZONES[node] != "west")
    zoned.kill(shared)
    assert (await assert_committed(mail, EACH_ZONE)).replicas >= 3
    await assert_committed(mail, replicas(4))
    for args in (ALL, replicas(5)):
        await assert_rejected(
            write(mail, **with_short_deadline(args)), errors.QuorumUnavailableError
        )
    await read(mail, quorum(4))
    await assert_rejected(read(mail, with_short_deadline(quorum(5))), errors.QuorumUnavailableError)

    neighbour = next(node for node in ZONES if ZONES[node] == ZONES[shared] and node != shared)
    zoned.kill(neighbour)  # Now a whole zone is down, possibly with the leader.
    await assert_committed(mail, replicas(3))
    assert await missing_zones(mail) == [ZONES[shared]]
    for args in (LINEARIZABLE, LEASE, QUORUM_OF_MAJORITY, SESSION, LOCAL):
        await read(mail, args)
    await assert_rejected(
        write(mail, **with_short_deadline(replicas(4))), errors.QuorumUnavailableError
    )

    await start_node(zoned, shared)
    await wait_until_level_met(mail, EACH_ZONE)
    await start_node(zoned, neighbour)
    await wait_until_level_met(mail, ALL)


async def test_each_zone_is_rejected_when_a_single_node_zone_is_down(
    zoned: LocalCluster, mail: AsyncClient
) -> None:
    """EACH_ZONE is rejected with four of five voters up if the fifth is the only one in its
    zone.
    """
    [alone] = [node for node in ZONES if ZONES[node] == "west"]
    zoned.kill(alone)
    await assert_committed(mail, replicas(4))
    assert await missing_zones(mail) == ["west"]
    await start_node(zoned, alone)
    await wait_until_level_met(mail, EACH_ZONE)
