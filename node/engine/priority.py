"""Lowers the priority of RocksDB's own threads, so that calls get a scarce core before they do.

RocksDB offers nice 19 only. At that a busy machine would starve its threads until writes stall.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

log = logging.getLogger(__name__)

# Added to the nice value of the process, by the name of the thread. Writes stop when memtables are
# not flushed in time, while compaction may fall far behind.
NICER: Final = {"rocksdb:high": 5, "rocksdb:low": 10}
_THREADS: Final = Path("/proc/self/task")


def lower_background() -> None:
    """Once a database is open: all of a process share these threads, and they never end."""
    try:
        own = os.getpriority(os.PRIO_PROCESS, os.getpid())
        for thread in _THREADS.iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # another thread, that has ended
                nicer = NICER.get((thread / "comm").read_text("ascii", "replace").strip())
                if nicer is not None:
                    os.setpriority(os.PRIO_PROCESS, int(thread.name), own + nicer)
    except OSError as error:
        log.warning(
            "compaction keeps the priority of calls, and may delay them: %s. "
            "Allow the system call setpriority",
            error,
        )
