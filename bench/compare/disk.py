"""Measures the bytes that are written to a block device."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

SECTOR_BYTES = 512
SECTORS_WRITTEN = 6  # the seventh field of /sys/block/*/stat
QUIET_BYTES_PER_S = 256 * 1024
QUIET_FOR = 3  # The number of consecutive idle samples, taken one second apart.
SETTLE_MAX_S = 20.0


def written_bytes(directory: Path) -> int | None:
    """Flush dirty pages and return the bytes written to the directory's device since boot.

    Return None if the file system has no block device (tmpfs, overlay). Sectors are counted because
    /proc/PID/io reports dirtied pages, not actual disk writes.
    """
    device = directory.stat().st_dev
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not path.exists():
        return None
    os.sync()
    return int(path.read_text("ascii").split()[SECTORS_WRITTEN]) * SECTOR_BYTES


async def wait_until_idle(directory: Path) -> bool:
    """Wait until the device is idle after compaction. Return False on timeout."""
    until = time.monotonic() + SETTLE_MAX_S
    before, quiet = written_bytes(directory), 0
    while before is not None and quiet < QUIET_FOR:
        if time.monotonic() > until:
            return False
        await asyncio.sleep(1.0)
        now = written_bytes(directory)
        assert now is not None
        quiet = quiet + 1 if now - before < QUIET_BYTES_PER_S else 0
        before = now
    return True
