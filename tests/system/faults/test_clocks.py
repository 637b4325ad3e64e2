"""Fault tests in which the wall clock of a node jumps."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path

import pytest
from tests.system.faults.clocks import CLOCK_CACHE_S, JumpingChild, faketime_library
from tests.system.faults.conftest import OPTIONS
from tests.system.faults.load import ACCOUNTS, LARGE_PAGE, Load, wait_until_serving
from tests.system.faults.rows import add_row, verify_run

from mailraft.client import Consistency
from mailraft.client.options import MessageOrder
from mailraft.cluster.local.cluster import LocalCluster
from mailraft.node.peers.clocks import SILENCE_S_MAX
from mailraft.v1 import mailbox_pb2

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

HOUR_S = 3_600
YEAR_S = 365 * 24 * HOUR_S
SERVES_LIMIT_S = 30.0
TRANSFER_TIMEOUT_S = 60.0
# Every timestamp in this test must be within this distance of the real time.
STAMP_OFF_MS = 10 * 60 * 1000


@pytest.fixture
async def jumping(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster whose nodes have adjustable clocks. Skip without libfaketime."""
    if faketime_library() is None:
        add_row("clock jumps", "skipped: libfaketime is not installed (apt: faketime)")
        pytest.skip("libfaketime is not installed")
    monkeypatch.setattr("mailraft.cluster.local.cluster.ChildProcess", JumpingChild)
    async with LocalCluster(tmp_path / "cluster", OPTIONS) as running:
        await running.wait_ready()
        yield running


def get_clock(cluster: LocalCluster, node: int) -> JumpingChild:
    """Return the node's child process, which controls its clock."""
    child = next(each for each in cluster.children() if each.name == f"n{node}")
    assert isinstance(child, JumpingChild)
    return child


async def test_a_clock_that_jumps(jumping: LocalCluster) -> None:
    """A leader whose clock jumps an hour forward or backward loses leadership.

    Reads stay correct, and message timestamps stay accurate and monotonic. The node rejoins even if
    it restarts with the wrong clock.
    """
    recovery_s = 0.0
    async with Load(jumping, seed=9) as load:
        await load.wait_for_more(300)
        for offset_s in (HOUR_S, -HOUR_S):
            leader = await jumping.leader_of(1)
            assert leader is not None
            with load.history.fault():
                get_clock(jumping, leader).jump(offset_s)
                await asyncio.sleep(CLOCK_CACHE_S)
                await wait_for_other_leader(jumping, leader)
                await load.wait_for_more(300)
            if offset_s < 0:
                jumping.kill(leader)
                jumping.start(leader)
                recovery_s = await wait_until_serving(jumping, leader, SERVES_LIMIT_S)
                await load.wait_for_more(100)
            get_clock(jumping, leader).jump(0)
            await asyncio.sleep(CLOCK_CACHE_S)
            await load.wait_for_more(100)
        await verify_run(
            "clock jumps", jumping, load, f"+1 h, -1 h; serves again {recovery_s:.1f} s"
        )
        await check_stamps(jumping)


@pytest.mark.parametrize("jump_s", [YEAR_S, -YEAR_S], ids=["ahead", "back"])
async def test_a_clock_that_jumps_while_a_node_is_down(jumping: LocalCluster, jump_s: int) -> None:
    """A leader's clock that jumps a year while another node is down does not expire any message.

    Deliveries continue under another leader, and timestamps stay correct.
    """
    async with jumping.client(deadline_s=SERVES_LIMIT_S) as client:
        for account in ACCOUNTS:
            await client.create_account(account)
            inbox = await client.get_mailbox(account, "INBOX")
            month = mailbox_pb2.Retention(expunge_after_ms=30 * 24 * HOUR_S * 1000)
            await client.update_mailbox(account, inbox.id, retention=month)
        await client.deliver(b"Subject: before\r\n\r\n", to=ACCOUNTS)
        leaders = await jumping.leaders()
        down = next(node for node in jumping.nodes if node != leaders[1])
        jumping.kill(down)
        await asyncio.sleep(SILENCE_S_MAX + 1)  # The dead node's clock sample expires.
        leader = await jumping.leader_of(1)
        assert leader is not None
        get_clock(jumping, leader).jump(jump_s)
        await asyncio.sleep(CLOCK_CACHE_S)
        await wait_for_other_leader(jumping, leader)
        for _ in range(20):
            receipt = await client.deliver(b"Subject: after\r\n\r\n", to=ACCOUNTS)
            receipt.raise_for_failures()
            await asyncio.sleep(0.2)  # Maintenance runs once per second.
        for account in ACCOUNTS:
            assert (await client.get_mailbox(account, "INBOX")).total_messages == 21
    await check_stamps(jumping)
    add_row("clock jumps", f"{jump_s:+d} s with a node down: nothing expunged")


async def wait_for_other_leader(cluster: LocalCluster, wrong: int) -> None:
    """Wait until shard 1 is led by a node other than `wrong`."""
    until_s = time.monotonic() + TRANSFER_TIMEOUT_S
    while await cluster.leader_of(1) in (None, wrong):
        assert time.monotonic() < until_s, f"node {wrong} leads with a wrong clock"
        await asyncio.sleep(0.1)


async def check_stamps(cluster: LocalCluster) -> None:
    """Assert that the saved timestamps of all messages are accurate and never decrease."""
    now_ms = time.time_ns() // 1_000_000
    async with cluster.client() as client:
        for account in ACCOUNTS:
            messages = client.iter_messages(
                account,
                order=MessageOrder.UID_ASC,
                page_size=LARGE_PAGE,
                consistency=Consistency.LINEARIZABLE,
            )
            stamps = [message.memberships[0].saved_time_ms async for message in messages]
            assert stamps
            assert all(abs(stamp - now_ms) < STAMP_OFF_MS for stamp in stamps), stamps
            assert all(earlier <= later for earlier, later in pairwise(stamps)), stamps
