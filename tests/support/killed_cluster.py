"""A cluster of real processes whose nodes are killed, one at a time, while it is in use."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Coroutine, Iterable
from pathlib import Path
from typing import Any

import account_snapshot
from grpc_driver import OnDemandLoop
from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from plain_stubs import ClusterStubs

DEADLINE_S = 60.0  # the deadline of a call, including all retries
UP_S = (0.2, 1.0)  # the range of delays between one recovery and the next kill
DOWN_S = (0.2, 2.0)


class KilledCluster:
    """A `grpc_driver.DriverServer` that uses the real clock and runs its own maintenance."""

    def __init__(self, directory: Path, *, shards: int, seed: int) -> None:
        self.kills = 0
        self._random = random.Random(seed)
        self._loop = OnDemandLoop()
        self._cluster = LocalCluster(directory, LocalOptions(shards=shards))
        try:
            self.wait(self._start())
        except BaseException:
            self.wait(self._cluster.stop())
            raise

    @property
    def client(self) -> AsyncClient:
        return self._client

    def wait[T](self, call: Coroutine[Any, Any, T]) -> T:
        return self._loop.wait(call)

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def set_clock(self, time_ms: int) -> None:
        """Do nothing, because the cluster uses the real clock."""

    def run_maintenance(self) -> int:
        return 0

    def audit(self) -> None:
        """Fail if the task that kills nodes has ended, since no faults would be injected."""
        if self._kill_task.done():
            self._kill_task.result()
            raise AssertionError("the task that kills nodes has ended")

    def check_replicas(self, accounts: Iterable[str]) -> None:
        """Check that all replicas agree on the newest state of each account.

        No node is killed during the check.
        """
        self.wait(self._check_replicas(list(accounts)))

    def close(self) -> None:
        """Stop the task that kills nodes, the client and the cluster."""
        self.wait(self._stop())
        self._loop.close()

    async def _start(self) -> None:
        await self._cluster.launch()
        await self._cluster.wait_ready()
        self._client = self._cluster.client(deadline_s=DEADLINE_S)
        self._all_nodes_lock = asyncio.Lock()  # held while a node is down or all nodes are needed
        self._kill_task = asyncio.create_task(self._kill_periodically())

    async def _stop(self) -> None:
        self._kill_task.cancel()
        await asyncio.wait([self._kill_task])
        await self._client.close()
        await self._cluster.stop()

    async def _kill_periodically(self) -> None:
        while True:
            await asyncio.sleep(self._random.uniform(*UP_S))
            async with self._all_nodes_lock:
                leaders = list((await self._cluster.leaders()).values())  # tidy: a plain dict
                node = self._random.choice([*leaders, *self._cluster.nodes])
                self._cluster.kill(node)
                self.kills += 1
                await asyncio.sleep(self._random.uniform(*DOWN_S))
                self._cluster.start(node)
                await self._cluster.wait_ready()

    async def _check_replicas(self, accounts: list[str]) -> None:
        async with self._all_nodes_lock, ClusterStubs(self._cluster) as stubs:
            for account in accounts:
                located = await self._client.locate(account)
                await account_snapshot.take_snapshot(stubs.router, located.shard, account)
