"""The steps that the streams of a whole shard, WatchShard and WatchFeedRange, have in common."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from mailraft.node.replica.shard import Replica
from mailraft.wire import errors


def check_running(replica: Replica, stopping: asyncio.Event) -> None:
    """Raise SHUTTING_DOWN if the node or the replica is stopping, which closes its view."""
    if stopping.is_set() or replica.stopped:
        raise errors.ShuttingDownError("this replica is shutting down")


async def wait_for_wakeup(wakeup: asyncio.Event, timeout_s: float) -> None:
    """Wait until an event is set again, for at most `timeout_s` seconds."""
    wakeup.clear()
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await wakeup.wait()
