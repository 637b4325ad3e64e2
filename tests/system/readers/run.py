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

from tests.system.readers import doors, storm
from tests.system.readers.report import Report
from tests.system.readers.story import Story
from tests.system.readers.whole import count_accounts

from mailraft.client import AsyncClient
from mailraft.cluster.ops.local.cluster import LocalCluster, LocalOptions

ACCOUNTS = 4  # This many accounts are in use at once.
SHARDS = 2


async def run(
    folder: Path,
    report: Report,
    seconds: float,
    *,
    stormy: bool = True,
    enough: Callable[[], bool] = lambda: False,
) -> None:
    """Run the workload on a new cluster in the given directory for the given time.

    The report is filled in even if the run raises an exception. The run ends early once `enough`
    returns true.
    """
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(folder, LocalOptions(shards=SHARDS)))
        await cluster.wait_ready()
        pens = await stack.enter_async_context(doors.opened(cluster, "writer"))
        readers = [
            door
            for name in ("reader", "other reader")
            for door in await stack.enter_async_context(doors.opened(cluster, name))
        ]
        direct = readers[0]
        assert isinstance(direct.client, AsyncClient)
        until_s = doors.now_s() + seconds
        story = Story(cluster, pens, readers, lambda: doors.now_s() > until_s or enough())
        living = asyncio.gather(*(story.go_on(report, number) for number in range(ACCOUNTS)))
        beside = asyncio.gather(
            storm.rage(cluster, report, calm=not stormy),
            count_accounts(direct.client, story.lives),
            *(story.index.watch(direct.client, shard.id) for shard in cluster.map.shards),
        )
        try:
            await asyncio.wait([living, beside], return_when=asyncio.FIRST_COMPLETED)
            if beside.done():
                beside.result()
            await living
        finally:
            living.cancel()
            beside.cancel()
            await asyncio.gather(living, beside, return_exceptions=True)


def main(argv: list[str]) -> int:
    """Run the workload, print the report, and return 1 if a guarantee was violated."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--calm", action="store_true", help="do not kill or freeze any process")
    options = parser.parse_args(argv)
    report = Report(options.seed)
    with tempfile.TemporaryDirectory(prefix="mailraft-readers-") as folder:
        try:
            stormy, seconds = not options.calm, options.minutes * 60
            asyncio.run(run(Path(folder), report, seconds, stormy=stormy))
        finally:
            print(report, flush=True)
    return 1 if report.faults else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
