"""Tests of the consistency levels when a node is partitioned from its peers or its leader."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest
from tests.system.faults.network import ProxiedCluster, both_ways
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
    STRONGER,
    assert_committed,
    assert_rejected,
    connect_to_node,
    connected,
    count,
    leader_and_others,
    pin_to,
    read,
    with_short_deadline,
    write,
)

from mailraft.client import AsyncClient, Consistency, LevelNotMetError, errors

pytestmark = pytest.mark.timeout(120)

TIGHT_MS = 500
TIGHT: Any = {"consistency": Consistency.BOUNDED, "max_staleness_ms": TIGHT_MS}
# These levels are served while one replica is unreachable.
WITHOUT_ONE_REPLICA = (
    LINEARIZABLE,
    LEASE,
    QUORUM_OF_ONE,
    QUORUM_OF_MAJORITY,
    SESSION,
    BOUNDED,
    LOCAL,
)


@pytest.fixture
async def mail(proxied: ProxiedCluster) -> AsyncIterator[AsyncClient]:
    """Yield a client of `proxied` whose account has one message, with ACCEPTED writes enabled."""
    async with connected(proxied) as client:
        yield client


async def assert_level_not_met(mail: AsyncClient, args: Any) -> None:
    """Assert that a write does not report its level as met, whether or not it is committed."""
    await assert_rejected(
        write(mail, **with_short_deadline(args)), errors.QuorumUnavailableError, LevelNotMetError
    )


async def wait_until_caught_up(mail: AsyncClient, node: int) -> None:
    """Wait until the node's replica serves linearizable reads."""
    newest = await count(mail, LINEARIZABLE)
    async with asyncio.timeout(10):
        while True:
            try:
                assert await count(mail, pin_to(node, LINEARIZABLE)) >= newest
            except (*NO_QUORUM, errors.NotLeaderError, errors.DeadlineExceededError):
                await asyncio.sleep(0.1)
            else:
                return


async def test_a_leader_that_is_cut_off(proxied: ProxiedCluster, mail: AsyncClient) -> None:
    """A partitioned leader rejects requests that need a quorum and reports the age of other reads.

    The majority side serves every level that does not need all three replicas.
    """
    leader, others = await leader_and_others(proxied)
    seen = (await mail.list_messages(ALICE, "INBOX", **pin_to(leader, BOUNDED))).state
    async with connect_to_node(proxied, leader) as isolated:
        await isolated.list_messages(ALICE, "INBOX", **LOCAL)  # Connect before the partition.
        await proxied.network.cut(both_ways([leader], others))
        cut_s = time.monotonic()
        for args in QUORUM:
            await assert_committed(mail, args)
        for args in STRONGER:
            await assert_level_not_met(mail, args)
        for args in WITHOUT_ONE_REPLICA:
            await read(mail, args)

        for args in (*QUORUM, *STRONGER, ACCEPTED):
            await assert_rejected(write(isolated, **with_short_deadline(args)), *NO_COMMIT)
        for args in (LINEARIZABLE, LEASE):
            await assert_rejected(read(mail, pin_to(leader, args)), *NO_QUORUM)
        for args in (QUORUM_OF_MAJORITY, QUORUM_OF_ALL):
            await assert_rejected(read(mail, pin_to(leader, args)), errors.QuorumUnavailableError)
        newest = mail.session.state_of(ALICE)
        await assert_rejected(
            read(mail, {**pin_to(leader, SESSION), "min_state": newest}), errors.ReplicaLaggingError
        )
        await read(mail, {**pin_to(leader, SESSION), "min_state": seen})
        assert not (await read(mail, pin_to(leader, QUORUM_OF_ONE))).complete
        await asyncio.sleep(max(0.0, cut_s + BOUND_MS / 1000 - time.monotonic()))
        await assert_rejected(read(mail, pin_to(leader, BOUNDED)), errors.ReplicaLaggingError)
        cut_ms = (time.monotonic() - cut_s) * 1000
        assert (await read(mail, pin_to(leader, LOCAL))).age_ms >= cut_ms - TIGHT_MS
    await proxied.network.heal()
    await wait_until_caught_up(mail, leader)
    for args in STRONGER:
        await assert_committed(mail, args)


async def test_an_accepted_write_that_is_lost(proxied: ProxiedCluster, mail: AsyncClient) -> None:
    """WaitCommitted reports the loss of a write accepted by a leader that had lost its quorum.

    Once the leader notices the loss of its quorum, it accepts no more writes.
    """
    leader, others = await leader_and_others(proxied)
    async with connect_to_node(proxied, leader) as isolated:
        await isolated.list_messages(ALICE, "INBOX", **LOCAL)  # Connect before the partition.
        before = await count(mail, LINEARIZABLE)
        await proxied.network.cut(both_ways([leader], others))
        receipt = await isolated.deliver(MESSAGE, to=[ALICE], **ACCEPTED)
        assert not receipt.recipients[0].served.committed
        # The leader steps down.
        await assert_rejected(write(isolated, ack=QUORUM[0]["ack"]), *NO_COMMIT)
        await assert_rejected(write(isolated, **ACCEPTED), *NO_COMMIT)
        await assert_committed(mail, QUORUM[0])
        await proxied.network.heal()
        assert not await mail.wait_committed(ALICE, receipt.request_id)
        assert await count(mail, LINEARIZABLE) == before + 1


async def test_a_follower_that_lags(proxied: ProxiedCluster, mail: AsyncClient) -> None:
    """A follower partitioned only from the leader rejects reads whose level it cannot meet.

    A QUORUM read detects that the other follower is ahead.
    """
    leader, (lagging, other) = await leader_and_others(proxied)
    await wait_until_caught_up(mail, lagging)
    before = await count(mail, LINEARIZABLE)
    await proxied.network.cut(both_ways([leader], [lagging]))
    cut_s = time.monotonic()
    for args in QUORUM:
        await assert_committed(mail, args)
    for args in STRONGER:
        await assert_level_not_met(mail, args)
    for args in WITHOUT_ONE_REPLICA:
        await read(mail, args)
        await read(mail, pin_to(other, args))

    assert await count(mail, pin_to(lagging, LOCAL)) == before
    assert await count(mail, pin_to(lagging, QUORUM_OF_ONE)) == before
    await assert_rejected(read(mail, pin_to(lagging, SESSION)), errors.ReplicaLaggingError)
    for args in (LINEARIZABLE, LEASE):
        await assert_rejected(read(mail, pin_to(lagging, args)), *NO_QUORUM)
    await assert_rejected(
        read(mail, pin_to(lagging, QUORUM_OF_MAJORITY)), errors.ReplicaLaggingError
    )
    await assert_rejected(read(mail, pin_to(lagging, QUORUM_OF_ALL)), errors.QuorumUnavailableError)
    await asyncio.sleep(max(0.0, cut_s + BOUND_MS / 1000 - time.monotonic()))
    await assert_rejected(read(mail, pin_to(lagging, BOUNDED)), errors.ReplicaLaggingError)
    assert (await read(mail, pin_to(lagging, LOCAL))).age_ms >= BOUND_MS
    await proxied.network.heal()
    await wait_until_caught_up(mail, lagging)
    for args in (SESSION, QUORUM_OF_MAJORITY, QUORUM_OF_ALL, BOUNDED):
        await read(mail, pin_to(lagging, args))


async def test_bounded_while_a_follower_is_cut_off(
    proxied: ProxiedCluster, mail: AsyncClient
) -> None:
    """A partitioned follower never serves a BOUNDED read that is more than 500 ms stale.

    It rejects reads once it cannot guarantee the bound and serves them again after the partition
    heals. Writes continue throughout.
    """
    leader, (cut_off, other) = await leader_and_others(proxied)
    acknowledged: list[tuple[float, int]] = []  # Each item is a time and a message count.

    async def keep_writing() -> None:
        while True:
            await write(mail)
            acknowledged.append((time.monotonic(), len(acknowledged) + 1))

    before = await count(mail, LINEARIZABLE)
    # The fixture's message may be younger than the bound, so a correct read could still lack it.
    await asyncio.sleep(TIGHT_MS / 1000)

    async def is_read_served() -> bool:
        started_s = time.monotonic()
        try:
            page = await mail.list_messages(ALICE, "INBOX", page_size=1, **pin_to(cut_off, TIGHT))
        except errors.ReplicaLaggingError:
            return False
        assert page.served.age_ms <= TIGHT_MS
        visible_before_s = started_s - TIGHT_MS / 1000
        required = max(
            (total for at_s, total in acknowledged if at_s < visible_before_s), default=0
        )
        assert page.total_messages >= before + required, "the read exceeded its staleness bound"
        return True

    async def read_during_writes(writes: int) -> set[bool]:
        """Read until that many more writes were acknowledged, and return the outcomes."""
        total, outcomes = len(acknowledged) + writes, set()
        while len(acknowledged) < total:
            assert not writing.done(), writing.exception()
            outcomes.add(await is_read_served())
        return outcomes

    writing = asyncio.create_task(keep_writing())
    try:
        assert await read_during_writes(50) == {True}
        await proxied.network.cut(both_ways([cut_off], [leader, other]))
        # Reads may be served or rejected until the bound has passed.
        bound_passed = asyncio.create_task(asyncio.sleep(TIGHT_MS / 1000))
        while not bound_passed.done():
            await is_read_served()
        assert await read_during_writes(200) == {False}, "served beyond the staleness bound"
        await proxied.network.heal()
        await wait_until_caught_up(mail, cut_off)
        assert True in await read_during_writes(50)
    finally:
        writing.cancel()
        await asyncio.wait([writing])
