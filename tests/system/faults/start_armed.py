"""Starts a node with failpoints, and with a log that is compacted early.

python start_armed.py FAILPOINTS LATER ENTRIES_MAX mailraft.cluster.cli node --config ...

LATER holds instead of FAILPOINTS from the first SIGUSR2 on: a fault that begins while it serves.
The upgrade tests start nodes of the last release by it too.
"""

from __future__ import annotations

import runpy
import signal
import sys

from mailraft.node.consensus.compaction import CompactionLimits

try:
    from mailraft.node.common import failpoints
except ImportError:  # 0.3.0
    from mailraft.node import failpoints


def main() -> None:
    """Arm, then be the module."""
    specification, later, entries_max, module = sys.argv[1:5]
    failpoints.arm(specification)
    signal.signal(signal.SIGUSR2, lambda *_: failpoints.arm(later))
    # What CompactionLimits() is from here on: the settings of consensus are made later.
    CompactionLimits.__init__.__defaults__ = (int(entries_max), 1 << 20, 1 << 20)
    sys.argv = [module, *sys.argv[5:]]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
