"""Check that plain stubs with default options read their own writes while nodes are killed.

Each pair writes through one router and immediately reads through the other. No call is retried, so
a failed call is a fault too. One node is down at a time.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from mailraft.cluster.local.child import ChildProcess
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions
from mailraft.v1 import account_pb2, batch_pb2, change_pb2, message_service_pb2
from plain_caller import DEADLINE_S, PlainCaller, connect

WORKERS = 8
PAIRS_PER_KILL = 500
RAW = b"Subject: hello\r\n\r\ntext\r\n"


@dataclass(slots=True)
class PairCounts:
    finished: int = 0
    kills: int = 0
    stale: Counter[str] = field(default_factory=Counter)


class PairWorker:
    """Writes to one account. Each check makes one pair, and returns whether it read its write."""

    def __init__(self, account: str, routers: Sequence[PlainCaller]) -> None:
        self._account, (self._writer, self._reader) = account, routers
        self._state, self._created = "", 0

    async def run(self, counts: PairCounts, turns: asyncio.Queue[None], rng: random.Random) -> None:
        await self._writer.create(self._account)
        await self._deliver()
        checks = self._get, self._list, self._batch, self._download, self._changes, self._accounts
        while True:
            await turns.get()
            self._writer, self._reader = self._reader, self._writer
            (check,) = rng.choices(checks, weights=(10, 10, 10, 10, 10, 1))
            try:
                is_current = await check()
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.NOT_FOUND:
                    raise
                is_current = False
            if not is_current:
                counts.stale[check.__name__.lstrip("_")] += 1
            counts.finished += 1
            turns.task_done()

    async def _deliver(self) -> str:
        (result,) = await self._writer.deliver(RAW, self._account)
        assert not result.code, result
        self._state = result.state
        return result.message_id

    async def _get(self) -> bool:
        request = message_service_pb2.GetMessageRequest(
            account_id=self._account, message_id=await self._deliver()
        )
        response = await self._reader.messages.GetMessage(request, timeout=DEADLINE_S)
        return response.state == self._state

    async def _list(self) -> bool:
        await self._deliver()
        return (await self._reader.list_inbox(self._account)).state == self._state

    async def _batch(self) -> bool:
        item = {"get_blob": {"account_id": self._account, "message_id": await self._deliver()}}
        request = batch_pb2.ExecuteRequest(items=[item] * 4)
        response = await self._reader.batches.Execute(request, timeout=DEADLINE_S)
        return [each.get_blob.content.raw for each in response.results] == [RAW] * 4

    async def _download(self) -> bool:
        return await self._reader.download(self._account, await self._deliver()) == RAW

    async def _changes(self) -> bool:
        request = change_pb2.ListChangesRequest(account_id=self._account, since_state=self._state)
        message_id = await self._deliver()
        response = await self._reader.messages.ListChanges(request, timeout=DEADLINE_S)
        return any(message_id in each.created for each in response.changes)

    async def _accounts(self) -> bool:
        self._created += 1
        name = f"{self._account}-{self._created}"
        await self._writer.create(name)
        request = account_pb2.ListAccountsRequest()
        while True:
            page = await self._reader.accounts.ListAccounts(request, timeout=DEADLINE_S)
            if any(each.account_id == name for each in page.accounts):
                return True
            if not page.next_page_token:
                return False
            request.page_token = page.next_page_token


@asynccontextmanager
async def start_second_router(cluster: LocalCluster) -> AsyncIterator[PlainCaller]:
    """Run a router with the settings of the first one on other ports, and yield its caller."""
    arguments = ("router", "--config", str(cluster.folder / "router" / "router.toml"))
    router = ChildProcess("router2", arguments, cluster.logs_folder / "router2.log")
    address = cluster.metrics_address("router2-api")  # This reserves a free port.
    router.settings["listen_address"] = address
    router.settings["metrics_address"] = cluster.metrics_address("router2")
    router.start()
    try:
        async with connect(address, cluster.credentials("client")) as caller:
            async with asyncio.timeout(DEADLINE_S):
                await caller.channel.channel_ready()
            yield caller
    finally:
        router.kill()


async def run_round(
    cluster: LocalCluster, counts: PairCounts, turns: asyncio.Queue[None], pairs: int, shard: int
) -> None:
    """Make `pairs` pairs, during which the leader of a shard is killed and then rejoins."""
    node = (await cluster.leaders()).get(shard, cluster.nodes[0])
    after_restart = pairs // 3
    for _ in range(pairs - after_restart):
        turns.put_nowait(None)
    while turns.qsize() > after_restart:  # noqa: ASYNC110 - a queue has no event for its size
        await asyncio.sleep(0.005)
    cluster.kill(node)
    counts.kills += 1
    await turns.join()
    cluster.start(node)
    # The remaining pairs are spread out, so that some meet the node while it catches up.
    ready = asyncio.create_task(cluster.wait_ready(DEADLINE_S))
    for _ in range(after_restart):
        turns.put_nowait(None)
        await asyncio.wait([ready], timeout=0.03)
    await ready
    await turns.join()


async def run_pairs(directory: Path, pairs: int, seed: int) -> PairCounts:
    """Start a cluster in a directory, and count the stale reads among `pairs` pairs."""
    counts, rng, turns, shards = PairCounts(), random.Random(seed), asyncio.Queue[None](), 3
    async with (
        LocalCluster(directory, LocalOptions(shards=shards)) as cluster,
        start_second_router(cluster) as second,
        connect(cluster.router_address, cluster.credentials("client")) as first,
        asyncio.TaskGroup() as group,
    ):
        await cluster.wait_ready(DEADLINE_S)
        workers = [
            group.create_task(PairWorker(f"user{each}", (first, second)).run(counts, turns, rng))
            for each in range(WORKERS)
        ]
        while remaining := pairs - counts.finished:
            size = min(remaining, PAIRS_PER_KILL)
            await run_round(cluster, counts, turns, size, rng.randint(1, shards))
        for worker in workers:
            worker.cancel()
    return counts


def main() -> int:
    """Run the suite, and return 1 if a read was stale."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parsed = parser.parse_args()
    if parsed.pairs < 1:
        parser.error("--pairs must be positive")
    print(f"seed {parsed.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="mailraft-pairs-") as directory:
        counts = asyncio.run(run_pairs(Path(directory) / "cluster", parsed.pairs, parsed.seed))
    print(f"{counts.finished} pairs, {counts.kills} kills, {counts.stale.total()} stale reads")
    for check, count in counts.stale.items():
        print(f"  {check}: {count}")
    return 1 if counts.stale else 0


if __name__ == "__main__":
    sys.exit(main())
