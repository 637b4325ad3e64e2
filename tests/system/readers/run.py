"""Checks random client calls and concurrent readers against a model while processes are killed.

Run it with `make readers MINUTES=60 SEED=7`.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

from tests.system.readers import clients, fault_injection
from tests.system.readers.cross_account import count_accounts
from tests.system.readers.report import ReaderReport
from tests.system.readers.workload import AccountWorkload

from mailraft.client import AsyncClient
from mailraft.cluster.local.cluster import LocalCluster, LocalOptions

ACCOUNTS = 4  # This many accounts are in use at once.
SHARDS = 2


async def run(
    directory: Path,
    report: ReaderReport,
    seconds: float,
    *,
    inject_faults: bool = True,
    enough: Callable[[], bool] = lambda: False,
) -> None:
    """Run the workload on a new cluster in the given directory for the given time.

    The report is filled in even if the run raises an exception. The run ends early once `enough`
    returns true.
    """
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(
            LocalCluster(directory, LocalOptions(shards=SHARDS))
        )
        await cluster.wait_ready()
        writers = await stack.enter_async_context(clients.open_clients(cluster, "writer"))
        readers = [
            reader
            for name in ("reader", "other reader")
            for reader in await stack.enter_async_context(clients.open_clients(cluster, name))
        ]
        direct = readers[0]
        assert isinstance(direct.client, AsyncClient)
        until_s = clients.now_s() + seconds
        workload = AccountWorkload(
            cluster, writers, readers, lambda: clients.now_s() > until_s or enough()
        )
        account_tasks = asyncio.gather(
            *(workload.run_accounts(report, number) for number in range(ACCOUNTS))
        )
        background = asyncio.gather(
            fault_injection.inject_random_faults(cluster, report, calm=not inject_faults),
            count_accounts(direct.client, workload.histories),
            *(workload.index.watch(direct.client, shard.id) for shard in cluster.map.shards),
        )
        try:
            await asyncio.wait([account_tasks, background], return_when=asyncio.FIRST_COMPLETED)
            if background.done():
                background.result()
            await account_tasks
        finally:
            account_tasks.cancel()
            background.cancel()
            await asyncio.gather(account_tasks, background, return_exceptions=True)


def main(argv: list[str]) -> int:
    """Run the workload, print the report, and return 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--calm", action="store_true", help="do not kill or freeze any process")
    options = parser.parse_args(argv)
    report = ReaderReport(options.seed)
    with tempfile.TemporaryDirectory(prefix="mailraft-readers-") as directory:
        try:
            inject_faults, seconds = not options.calm, options.minutes * 60
            asyncio.run(run(Path(directory), report, seconds, inject_faults=inject_faults))
        finally:
            print(report, flush=True)
    return 1 if report.violations else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
