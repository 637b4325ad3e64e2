"""Tests of the thread that flushes the store."""

import asyncio
import itertools
import threading
from contextlib import closing

import pytest

from mailraft.node.runtime.disk_thread import DiskThread


async def test_each_flush_has_a_sync_of_its_own():
    """Each flush gets its own sync, and cancelling one flush does not affect the others."""
    go, numbers = threading.Event(), itertools.count(1)
    with closing(DiskThread(lambda: go.wait(30) and next(numbers))) as disk:
        first, gone, third = disk.flush(), disk.flush(), disk.flush()
        gone.cancel()
        go.set()
        assert await asyncio.gather(first, third) == [1, 3]


async def test_a_failed_sync_is_raised():
    """The error of a failed sync is raised to the caller of flush."""

    def sync():
        raise OSError("the disk is gone")

    with closing(DiskThread(sync)) as disk, pytest.raises(OSError, match="is gone"):
        await disk.flush()


async def test_close_waits_for_the_flush():
    """Closing waits for the pending flush, because the store is closed next."""
    synced = []
    disk = DiskThread(lambda: synced.append(threading.Event().wait(0.05)))
    disk.flush()
    disk.close()
    assert synced
    with pytest.raises(RuntimeError, match="has stopped"):
        disk.flush()
