"""The guarantees of each acknowledgement level hold after all nodes are killed.

A write is on as many disks as its level requires, stays visible to its session and can be retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from tests.system.faults.network import ProxiedCluster, both_ways
from tests.system.quorum.level_faults import mutant_cluster
from tests.system.quorum.levels import (
    ACCEPTED,
    ALICE,
    LOCAL,
    MESSAGE,
    QUORUM,
    SESSION,
    SHARD,
    STRONGER,
    connected,
    leader_and_others,
    pin_to,
    write,
)

from mailraft.client import AsyncClient, LevelNotMetError, errors
from mailraft.client.session import Session
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.node.engine.store import NodeStore
from mailraft.v1 import common_pb2

pytestmark = pytest.mark.timeout(120)

VOTERS = 3
CUT_OFF_S = 2.0


def read_last_indexes(cluster: LocalCluster) -> dict[int, int]:
    """Return the last log index on each node's disk. The nodes must not be running."""
    last_indexes: dict[int, int] = {}
    for node in cluster.nodes:
        directory = cluster.data_folder(node)
        store = NodeStore.open(directory, cluster_id=cluster.map.cluster_id, node=node)
        try:
            last_indexes[node] = store.load(SHARD).last_index
        finally:
            store.close()
    return last_indexes


async def highest_met(cluster: ProxiedCluster) -> Mapping[int, int]:
    """Write at every level while a follower is partitioned, and return what was acknowledged.

    The result maps a required replica count to the highest log index acknowledged with that count.
    """
    highest = {2: 0, VOTERS: 0}

    async def write_all(mail: AsyncClient) -> None:
        for args in (*QUORUM, *STRONGER):
            try:
                served = (await write(mail, **args, deadline_s=1.0)).served
            except errors.QuorumUnavailableError, LevelNotMetError:
                continue
            assert served.level_met == common_pb2.LEVEL_MET_YES
            required = VOTERS if args in STRONGER else 2
            highest[required] = max(highest[required], served.index)

    async with connected(cluster) as mail:
        leader, others = await leader_and_others(cluster)
        await write_all(mail)
        await cluster.network.cut(both_ways(others[:1], [leader, others[1]]))
        end_s = asyncio.get_running_loop().time() + CUT_OFF_S
        while asyncio.get_running_loop().time() < end_s:
            await write_all(mail)
    assert all(highest.values())  # tidy: a plain dict
    return highest


def find_missing_copies(cluster: LocalCluster, highest: Mapping[int, int]) -> list[str]:
    """Kill all nodes and describe each acknowledged index that is on too few disks."""
    cluster.kill_all_nodes()
    disks = read_last_indexes(cluster)
    return [
        f"{index} is on {copies} disks, not {required}: {disks}"
        for required, index in highest.items()  # tidy: a plain dict
        if (copies := sum(last >= index for last in disks.values()))
        < required  # tidy: a plain dict
    ]


async def test_writes_are_on_as_many_disks_as_their_level_requires(proxied: ProxiedCluster) -> None:
    """QUORUM writes are on two disks, and REPLICAS(3), EACH_ZONE and ALL writes are on all
    three.
    """
    assert not find_missing_copies(proxied, await highest_met(proxied))


async def test_level_that_does_not_wait_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk check detects a mutant that acknowledges writes without waiting for replicas."""
    directory = tmp_path / "cluster"
    async with mutant_cluster("levels_met_at_once", directory, monkeypatch) as cluster:
        assert find_missing_copies(cluster, await highest_met(cluster))


async def test_a_session_and_its_writes_after_a_restart_of_all(
    cluster: LocalCluster, mail: AsyncClient
) -> None:
    """A session token and request IDs stay valid after all nodes restart.

    Another client with the token reads the session's writes at every replica, and each retried
    write returns its original result.
    """
    written = [await mail.deliver(MESSAGE, to=[ALICE], **args) for args in (*QUORUM, *STRONGER)]
    accepted = await mail.deliver(MESSAGE, to=[ALICE], **ACCEPTED)
    assert await mail.wait_committed(ALICE, accepted.request_id)
    token, total = mail.session.token, len(written) + 2
    cluster.kill_all_nodes()
    for node in cluster.nodes:
        cluster.start(node)
    await cluster.wait_ready()
    session = Session.from_token(token)
    async with AsyncClient(
        cluster.router_address, certs=cluster.certs_folder, session=session
    ) as other:
        for node in cluster.nodes:
            assert await count_messages(other, pin_to(node, SESSION)) == total
            assert await count_messages(other, pin_to(node, LOCAL)) == total
        for receipt, args in zip(written, (*QUORUM, *STRONGER), strict=True):
            again = await other.deliver(MESSAGE, to=[ALICE], request_id=receipt.request_id, **args)
            assert again.recipients[0].message_id == receipt.recipients[0].message_id
            assert again.recipients[0].served.level_met == common_pb2.LEVEL_MET_YES
        assert await count_messages(other, SESSION) == total


async def count_messages(mail: AsyncClient, args: Any) -> int:
    """Return the number of messages in INBOX, retrying while the replica lags."""
    async with asyncio.timeout(10):
        while True:
            try:
                return (await mail.list_messages(ALICE, "INBOX", **args)).total_messages
            except errors.ReplicaLaggingError:
                await asyncio.sleep(0.05)
