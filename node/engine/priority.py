"""Lowers the priority of RocksDB's background threads, so that RPCs get the CPU first.

RocksDB itself only offers nice 19, at which a busy machine would starve the threads until writes
stall.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

log = logging.getLogger(__name__)

# These increments are added to the nice value of the process, by thread name. Flush threads get the
# smaller one because a late memtable flush stops writes, whereas compaction may lag far behind.
NICE_INCREMENTS: Final = {"rocksdb:high": 5, "rocksdb:low": 10}
_THREADS: Final = Path("/proc/self/task")


def lower_background_priority() -> None:
    """Lower the priority of RocksDB's background threads, after a database has been opened.

    All databases of a process share these threads, and the threads never exit.
    """
    try:
        process_nice = os.getpriority(os.PRIO_PROCESS, os.getpid())
        for thread in _THREADS.iterdir():
            # An unrelated thread has exited in the meantime.
            with suppress(FileNotFoundError, ProcessLookupError):
                increment = NICE_INCREMENTS.get(
                    (thread / "comm").read_text("ascii", "replace").strip()
                )
                if increment is not None:
                    os.setpriority(os.PRIO_PROCESS, int(thread.name), process_nice + increment)
    except OSError as error:
        log.warning(
            "cannot lower the priority of compaction, which may delay requests: %s. Allow "
            "the setpriority system call",
            error,
        )
