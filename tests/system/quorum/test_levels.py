"""Tests of every consistency level on a real cluster with zero, one or two of three nodes down."""

from __future__ import annotations

import asyncio
import os
import signal
import time

import pytest
from tests.system.quorum.levels import (
    ACCEPTED,
    ALICE,
    BOUND_MS,
    BOUNDED,
    LEASE,
    LINEARIZABLE,
    LOCAL,
    MESSAGE,
    NO_COMMIT,
    NO_QUORUM,
    QUORUM,
    QUORUM_OF_ALL,
    QUORUM_OF_MAJORITY,
    QUORUM_OF_ONE,
    SESSION,
    SHARD,
    STRONGER,
    assert_committed,
    assert_rejected,
    count,
    pin_to,
    read,
    with_short_deadline,
    write,
)

from mailraft.client import Ack, AsyncClient, Consistency, LevelNotMetError, errors
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.v1 import common_pb2

pytestmark = pytest.mark.timeout(120)


async def kill(cluster: LocalCluster, *, followers: int) -> None:
    """Kill the given number of followers."""
    leader = await cluster.leader_of(SHARD)
    for node in [each for each in cluster.nodes if each != leader][:followers]:
        cluster.kill(node)


# ---- all nodes up --------------------------------------------------------------------------------


async def test_every_level_is_met_when_all_are_up(cluster: LocalCluster, mail: AsyncClient) -> None:
    """With all nodes up, every level is met and each response reports that."""
    for args in (*QUORUM, *STRONGER):
        served = await assert_committed(mail, args)
        assert served.replicas == 3 or args in QUORUM
    receipt = await mail.deliver(MESSAGE, to=[ALICE], **ACCEPTED)
    served = receipt.recipients[0].served
    assert served.ack_met == Ack.ACCEPTED.value
    assert not served.committed
    assert not receipt.recipients[0].message_id
    assert await mail.wait_committed(ALICE, receipt.request_id)
    for args in (LINEARIZABLE, LEASE):
        assert (await read(mail, args)).age_ms == 0
    for args, replicas in ((QUORUM_OF_ONE, 1), (QUORUM_OF_MAJORITY, 2), (QUORUM_OF_ALL, 3)):
        assert (await read(mail, args)).replicas == replicas
    async with asyncio.timeout(30):  # The replicas may still be applying the last write.
        while not (await read(mail, QUORUM_OF_MAJORITY)).complete:  # noqa: ASYNC110  # no event
            await asyncio.sleep(0.05)
    await read(mail, SESSION)
    assert (await read(mail, BOUNDED)).age_ms <= BOUND_MS
    # Without a refresh, the age of a follower's data would only grow.
    follower = min(set(cluster.nodes) - {await cluster.leader_of(SHARD)})
    previous_ms = 0
    async with asyncio.timeout(30):
        while (age_ms := (await read(mail, pin_to(follower, LOCAL))).age_ms) >= previous_ms:
            previous_ms = age_ms
            await asyncio.sleep(0.1)


@pytest.mark.usefixtures("mail")
async def test_client_default_levels_can_be_overridden(cluster: LocalCluster) -> None:
    """A call uses the client's default levels unless it specifies its own."""
    async with AsyncClient(
        cluster.router_address,
        certs=cluster.certs_folder,
        reads={"consistency": Consistency.BOUNDED, "max_staleness_ms": BOUND_MS},
        writes={"ack": Ack.ALL},
    ) as other:
        page = await other.list_messages(ALICE, "INBOX")
        assert page.served.consistency_met == Consistency.BOUNDED.value
        assert (await write(other)).served.ack_met == Ack.ALL.value
        assert (await write(other, ack=Ack.QUORUM)).served.ack_met == Ack.QUORUM.value
        await read(other, LOCAL)


# ---- one of three nodes down ---------------------------------------------------------------------


async def test_levels_with_one_node_down(cluster: LocalCluster, mail: AsyncClient) -> None:
    """With one node down, only levels that need all replicas are rejected, without any effect."""
    await kill(cluster, followers=1)
    for args in QUORUM:
        await assert_committed(mail, args)
    receipt = await mail.deliver(MESSAGE, to=[ALICE], **ACCEPTED)
    assert await mail.wait_committed(ALICE, receipt.request_id)
    before = await count(mail, LINEARIZABLE)
    for args in STRONGER:
        await assert_rejected(
            write(mail, **with_short_deadline(args)), errors.QuorumUnavailableError
        )
    assert await count(mail, LINEARIZABLE) == before
    for args in (LEASE, QUORUM_OF_ONE, QUORUM_OF_MAJORITY, SESSION, BOUNDED, LOCAL):
        await read(mail, args)
    await assert_rejected(
        read(mail, with_short_deadline(QUORUM_OF_ALL)), errors.QuorumUnavailableError
    )


async def test_levels_with_the_leader_down(cluster: LocalCluster, mail: AsyncClient) -> None:
    """After the leader is killed, QUORUM, SESSION and LOCAL reads succeed, and writes resume."""
    leader = await cluster.leader_of(SHARD)
    assert leader is not None
    await write(mail)
    await read(mail, QUORUM_OF_MAJORITY)
    cluster.kill(leader)
    for args in (QUORUM_OF_MAJORITY, SESSION, LOCAL):
        start_s = time.monotonic()
        await read(mail, args)
        print(f"{args} was served in {time.monotonic() - start_s:.2f} s")
    assert (await write(mail)).served.committed
    await read(mail, LINEARIZABLE)


async def test_a_replica_that_is_lost_after_arrival(
    cluster: LocalCluster, mail: AsyncClient
) -> None:
    """If a replica fails during an ALL write, the error reports the commit and has the receipt."""
    leader = await cluster.leader_of(SHARD)
    silent = next(node for node in cluster.nodes if node != leader)
    for _ in range(5):
        os.kill(cluster.pid_of(silent), signal.SIGSTOP)
        try:
            with pytest.raises((LevelNotMetError, errors.QuorumUnavailableError)) as raised:
                await write(mail, ack=Ack.ALL, deadline_s=1.5)
        finally:
            os.kill(cluster.pid_of(silent), signal.SIGCONT)
        if isinstance(raised.value, LevelNotMetError):
            [receipt] = raised.value.result.recipients
            assert receipt.message_id
            served = receipt.served
            assert (served.level_met, served.committed) == (common_pb2.LEVEL_MET_NO, True)
            assert (served.ack_met, served.replicas) == (Ack.QUORUM.value, 2)
            assert (await write(mail, ack=Ack.ALL)).level_met
            return
        await write(mail, ack=Ack.ALL)  # Wait until the replica is reachable again.
    pytest.fail("the leader always noticed the frozen replica before the write")


# ---- two of three nodes down ---------------------------------------------------------------------


async def test_levels_with_two_nodes_down(cluster: LocalCluster, mail: AsyncClient) -> None:
    """With two nodes down, requests that need a quorum are rejected and other reads succeed."""
    await write(mail)
    await read(mail, BOUNDED)
    bounded_since_s = time.monotonic()
    await kill(cluster, followers=2)
    await asyncio.sleep(1.0)
    assert (await read(mail, LOCAL)).age_ms >= 500
    await read(mail, SESSION)
    assert not (await read(mail, QUORUM_OF_ONE)).complete
    assert (await read(mail, BOUNDED)).age_ms <= BOUND_MS
    for args in (*QUORUM, *STRONGER, ACCEPTED):
        await assert_rejected(write(mail, **with_short_deadline(args)), *NO_COMMIT)
    for level in (LINEARIZABLE, LEASE, QUORUM_OF_MAJORITY, QUORUM_OF_ALL):
        await assert_rejected(read(mail, with_short_deadline(level)), *NO_QUORUM)
    await asyncio.sleep(max(0.0, bounded_since_s + BOUND_MS / 1000 + 0.5 - time.monotonic()))
    await assert_rejected(
        read(mail, with_short_deadline(BOUNDED)), *NO_QUORUM, errors.ReplicaLaggingError
    )
    served = await read(mail, LOCAL)
    assert served.age_ms >= BOUND_MS
