"""Tests of leader balancing at startup and of leadership transfer at shutdown."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path

import psutil  # type: ignore[import-untyped]
import pytest

from mailraft.client import AsyncClient, Consistency
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

pytestmark = [pytest.mark.xdist_group("processes"), pytest.mark.timeout(180)]

NODES, SHARDS = 3, 8
ACCOUNTS = [f"account-{number}" for number in range(2 * SHARDS)]
SPREAD_DEADLINE_S = 30.0
# This covers the whole shutdown, including the calls in flight.
STOP_DEADLINE_S = 30.0
LOAD_S = 1.5


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """Yield a ready cluster of three nodes that each hold a replica of every shard."""
    options = LocalOptions(nodes=NODES, shards=SHARDS)
    async with LocalCluster(tmp_path / "cluster", options) as running:
        await running.wait_ready()
        yield running


async def wait_for_balanced_leaders(cluster: LocalCluster) -> Counter[int]:
    """Wait until the leaders are balanced, and return the number of shards that each node leads."""
    async with asyncio.timeout(SPREAD_DEADLINE_S):
        while True:
            leaders = await cluster.leaders()
            counts = Counter(leaders[shard] for shard in range(1, SHARDS + 1) if shard in leaders)
            if sorted(counts.values()) == [2, 3, 3]:
                return counts
            await asyncio.sleep(0.1)


@pytest.mark.slow
async def test_leaders_are_spread(cluster: LocalCluster) -> None:
    """Each of three nodes leads two or three of eight shards, also after a node restarts."""
    started_s = time.monotonic()
    await wait_for_balanced_leaders(cluster)
    print(f"spread {time.monotonic() - started_s:.1f} s after the cluster was ready")
    cluster.kill(1)
    await asyncio.sleep(2.0)  # The other nodes take over in this time.
    cluster.start(1)
    started_s = time.monotonic()
    await wait_for_balanced_leaders(cluster)
    print(f"spread {time.monotonic() - started_s:.1f} s after a node came back")


class Writers:
    """A workload with one writer per account, each delivering messages sequentially."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._running = True
        self.written: dict[str, list[tuple[float, str]]] = {name: [] for name in ACCOUNTS}
        self._tasks = [asyncio.create_task(self._write(name)) for name in ACCOUNTS]

    async def _write(self, account: str) -> None:
        while self._running:
            receipt = await self._client.deliver(b"Subject: load\n\nbody", to=[account])
            message_id = receipt.recipients[0].message_id
            self.written[account].append((time.monotonic(), message_id))

    async def end(self) -> None:
        """Stop the writers and raise any exception that one of them encountered."""
        self._running = False
        await asyncio.gather(*self._tasks)

    def longest_gap_s(self) -> float:
        """Return the longest interval between two acknowledgements to the same writer."""
        times = [[at_s for at_s, _ in written] for written in self.written.values()]
        return max(after - before for each in times for before, after in pairwise(each))


@pytest.mark.slow
async def test_stopping_node_transfers_leadership(cluster: LocalCluster) -> None:
    """After SIGTERM under load, a leader exits with status 0 and no request fails or is lost."""
    await wait_for_balanced_leaders(cluster)
    async with cluster.client(deadline_s=STOP_DEADLINE_S) as client:
        for account in ACCOUNTS:
            await client.create_account(account)
        stopped = await cluster.leader_of(1)
        assert stopped is not None
        load = Writers(client)
        await asyncio.sleep(LOAD_S)
        started_s = time.monotonic()
        process = psutil.Process(cluster.pid_of(stopped))
        process.terminate()
        status = await asyncio.to_thread(process.wait, STOP_DEADLINE_S)
        took_s = time.monotonic() - started_s
        await asyncio.sleep(LOAD_S)
        await load.end()
        print(f"stopped in {took_s:.2f} s, longest wait of a writer {load.longest_gap_s():.3f} s")
        assert status == 0, "the node must exit cleanly"
        for account, written in load.written.items():
            stored = await list_message_ids(client, account)
            assert sorted(stored) == sorted(message_id for _, message_id in written), account


async def list_message_ids(client: AsyncClient, account: str) -> list[str]:
    """Return the IDs of all messages in INBOX, using linearizable reads."""
    message_ids: list[str] = []
    token = ""
    while True:
        page = await client.list_messages(
            account, page_token=token, consistency=Consistency.LINEARIZABLE
        )
        message_ids.extend(message.id for message in page.messages)
        token = page.next_page_token
        if not token:
            return message_ids
