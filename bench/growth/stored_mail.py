"""Compare the CPU time of a delivery in two clusters, one of which has ten times the stored mail.

Both receive their mail at the same time, so a core whose speed drifts affects them alike. Large
compactions are rare, so the measurement is long: by default, one cluster grows from 0 to 200,000
messages, and the other from 900,000 to 1,100,000. All compaction and indexing is included. Shards
are not split, and the scrub is off.

The ratio exceeds 1 for two reasons. The work of compaction grows with the logarithm of the stored
mail: it rewrites a row of the state about twice in the smaller cluster, 7 times in the larger one,
and 9 times at three million messages. Furthermore, a larger account holds more of the corpus, so
more deliveries join known threads, and one in a hundred merges threads, which only Python does.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from bench import figures
from bench.compare import message_source
from bench.compare.deferred import require_idle
from bench.compare.interface import Fill
from bench.compare.mailraft_server import NODES, MailraftServer
from bench.compare.worker import Worker
from bench.harness import cpu_s
from bench.pairing import divide, format_ratio
from mailraft.cluster.ops.operator import AdminClient
from mailraft.v1 import admin_pb2

MESSAGES_PER_ACCOUNT = 1_000
ROUNDS = 4
DEFERRED_DEADLINE_S = 7_200.0
NO_SPLITS = admin_pb2.Settings(auto_split=False)


class GrowingCluster:
    """A cluster, the process that delivers to it, and the CPU time per delivery of each round."""

    def __init__(self, nodes: int) -> None:
        self.server = MailraftServer(nodes=nodes)
        self.worker = Worker(self.server.name, self.server.python)
        self.stored = 0
        self.cpu_ms: list[float] = []

    async def deliver(self, count: int) -> float:
        """Deliver at least this many messages, and return the CPU milliseconds for each."""
        start_s = cpu_s(self.server.pids())
        delivered = await self.worker.run_units("deliver128", count)
        await require_idle(self.server, DEFERRED_DEADLINE_S)
        self.stored += delivered
        return 1000 * (cpu_s(self.server.pids()) - start_s) / delivered

    async def measure_round(self, count: int) -> None:
        cpu_ms = await self.deliver(count)
        self.cpu_ms.append(cpu_ms)
        print(f"up to {self.stored:,} messages: {cpu_ms:.2f} ms", flush=True)


@asynccontextmanager
async def _start_cluster(nodes: int, accounts: int) -> AsyncIterator[GrowingCluster]:
    """Yield a cluster with empty accounts, and check afterwards that it has all its mail."""
    growing = GrowingCluster(nodes)
    server = growing.server
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="mailraft-"))
        stack.push_async_callback(server.stop)
        stack.push_async_callback(growing.worker.stop)
        await server.start(Path(directory))
        cluster = server.cluster
        async with AdminClient(cluster.router_address, cluster.credentials()) as operator:
            await operator.change_settings(NO_SPLITS, ["auto_split"])
        await growing.worker.start()
        await growing.worker.open(server.address, Fill(accounts=accounts))
        yield growing
        await server.verify(accounts, growing.stored)


async def _measure(messages: int, nodes: int) -> None:
    accounts = messages // MESSAGES_PER_ACCOUNT
    tenth = messages // 10
    async with _start_cluster(nodes, accounts) as large:
        print(f"Storing {messages - tenth:,} messages in {accounts:,} accounts.", flush=True)
        await large.deliver(messages - tenth)
        async with _start_cluster(nodes, accounts) as small:
            await small.deliver(accounts)  # The first message of an account creates its index.
            count = 2 * tenth // ROUNDS
            for _ in range(ROUNDS):
                await asyncio.gather(small.measure_round(count), large.measure_round(count))
            small_ms = sum(small.cpu_ms) / ROUNDS
            large_ms = sum(large.cpu_ms) / ROUNDS
            rows = [
                (f"{tenth:,}", f"{small_ms:.2f}"),
                (f"{messages:,}", f"{large_ms:.2f}"),
                ("ratio", format_ratio(divide(large.cpu_ms, small.cpu_ms), large_ms / small_ms)),
            ]
            print("\n".join(figures.table(("stored messages", "CPU time per delivery, ms"), rows)))


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench stored-mail", description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000, help="of the larger cluster")
    parser.add_argument("--quick", dest="messages", action="store_const", const=2_000)
    parser.add_argument("--nodes", type=int, choices=(1, NODES), default=NODES)
    options = parser.parse_args(arguments)
    if options.messages < MESSAGES_PER_ACCOUNT:
        parser.error(f"--messages must be at least {MESSAGES_PER_ACCOUNT}")
    print(f"The mail consists of {message_source.describe()}.")
    asyncio.run(_measure(options.messages, options.nodes))
    return 0
