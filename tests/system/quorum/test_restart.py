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
from tests.system.quorum.cells import (
    ACCEPTED,
    ALICE,
    LOCAL,
    MAIL,
    QUORUM,
    SESSION,
    SHARD,
    STRONGER,
    at,
    connected,
    leader_and_others,
    write,
)
from tests.system.quorum.level_faults import mutated

from mailraft.client import AsyncClient, LevelNotMetError, errors
from mailraft.client.session import Session
from mailraft.cluster.ops.local.cluster import LocalCluster
from mailraft.node.engine.store import Store
from mailraft.v1 import common_pb2

pytestmark = pytest.mark.timeout(120)

VOTERS = 3
CUT_OFF_S = 2.0


def on_disk(cluster: LocalCluster) -> dict[int, int]:
    """Return the last log index on each node's disk. The nodes must not be running."""
    found: dict[int, int] = {}
    for node in cluster.nodes:
        folder = cluster.data_folder(node)
        store = Store.open(folder, cluster_id=cluster.map.cluster_id, node=node)
        try:
            found[node] = store.load(SHARD).last_index
        finally:
            store.close()
    return found


async def highest_met(cluster: ProxiedCluster) -> Mapping[int, int]:
    """Write at every level while a follower is partitioned, and return what was acknowledged.

    The result maps a required replica count to the highest log index acknowledged with that count.
    """
    highest = {2: 0, VOTERS: 0}

    async def write_all(mail: AsyncClient) -> None:
        for args in (*QUORUM, *STRONGER):
            try:
                served = (await write(mail, **args, deadline_s=1.0)).served
            except (errors.QuorumUnavailableError, LevelNotMetError):
                continue
            assert served.level_met == common_pb2.LEVEL_MET_YES
            named = VOTERS if args in STRONGER else 2
            highest[named] = max(highest[named], served.index)

    async with connected(cluster) as mail:
        leader, others = await leader_and_others(cluster)
        await write_all(mail)
        await cluster.network.cut(both_ways(others[:1], [leader, others[1]]))
        end_s = asyncio.get_running_loop().time() + CUT_OFF_S
        while asyncio.get_running_loop().time() < end_s:
            await write_all(mail)
    assert all(highest.values())  # tidy: a plain dict
    return highest


def lacking(cluster: LocalCluster, highest: Mapping[int, int]) -> list[str]:
    """Kill all nodes and describe each acknowledged index that is on too few disks."""
    cluster.kill_all_nodes()
    disks = on_disk(cluster)
    return [
        f"{index} is on {there} disks, not {named}: {disks}"
        for named, index in highest.items()  # tidy: a plain dict
        if (there := sum(last >= index for last in disks.values())) < named  # tidy: a plain dict
    ]


async def test_writes_are_on_as_many_disks_as_their_level_requires(proxied: ProxiedCluster) -> None:
    """QUORUM writes are on two disks, and REPLICAS(3), EACH_ZONE and ALL writes are on all
    three.
    """
    assert not lacking(proxied, await highest_met(proxied))


async def test_level_that_does_not_wait_is_detected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk check detects a mutant that acknowledges writes without waiting for replicas."""
    folder = tmp_path / "cluster"
    async with mutated("levels_met_at_once", folder, monkeypatch) as cluster:
        assert lacking(cluster, await highest_met(cluster))


async def test_a_session_and_its_writes_after_a_restart_of_all(
    cluster: LocalCluster, mail: AsyncClient
) -> None:
    """A session token and request IDs stay valid after all nodes restart.

    Another client with the token reads the session's writes at every replica, and each retried
    write returns its original result.
    """
    written = [await mail.deliver(MAIL, to=[ALICE], **args) for args in (*QUORUM, *STRONGER)]
    accepted = await mail.deliver(MAIL, to=[ALICE], **ACCEPTED)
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
            assert await shown(other, at(node, SESSION)) == total
            assert await shown(other, at(node, LOCAL)) == total
        for receipt, args in zip(written, (*QUORUM, *STRONGER), strict=True):
            again = await other.deliver(MAIL, to=[ALICE], request_id=receipt.request_id, **args)
            assert again.recipients[0].message_id == receipt.recipients[0].message_id
            assert again.recipients[0].served.level_met == common_pb2.LEVEL_MET_YES
        assert await shown(other, SESSION) == total


async def shown(mail: AsyncClient, args: Any) -> int:
    """Return the number of messages in INBOX, retrying while the replica lags."""
    async with asyncio.timeout(10):
        while True:
            try:
                return (await mail.list_messages(ALICE, "INBOX", **args)).total_messages
            except errors.ReplicaLaggingError:
                await asyncio.sleep(0.05)
