"""The searches of all accounts share the one thread that reads the index."""

import asyncio
import threading
from contextlib import closing

from mailraft.common.current_account import current_account
from mailraft.node.search_index.shard_file import IndexThreads, ShardFile

TIMEOUT_S = 60


async def test_reads_take_turns_without_the_event_loop(tmp_path):
    """A saturated event loop would otherwise limit all searches to a few steps per second."""
    released = threading.Event()
    finished = threading.Event()
    accounts = ["busy", "busy", "busy", "quiet"]
    order = []

    async def read(account):
        def record(_reader):
            released.wait(TIMEOUT_S)
            order.append(account)
            if len(order) == len(accounts):
                finished.set()

        current_account.set(account)
        await file.read(record)

    with closing(IndexThreads()) as threads, closing(ShardFile(tmp_path, 1, threads)) as file:
        await asyncio.wrap_future(threads.writer.submit(file.open_writer))
        reads = asyncio.gather(*map(read, accounts))
        await asyncio.sleep(0)
        released.set()
        assert finished.wait(TIMEOUT_S)
        await reads
    assert order == ["busy", "quiet", "busy", "busy"]
