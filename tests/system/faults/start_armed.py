"""Starts a node with failpoints and early log compaction.

python start_armed.py FAILPOINTS LATER ENTRIES_MAX mailraft.cluster.cli node --config ...

On SIGUSR2, LATER replaces FAILPOINTS, so a fault can begin while the node is serving. SIGUSR1
disarms all failpoints. The upgrade tests also use this script to start nodes of the previous
release.
"""

from __future__ import annotations

import runpy
import signal
import sys

# The upgrade tests also run this script under the last release, so it uses released import names.
from mailraft.node.consensus.compaction import CompactionLimits
from mailraft.node.runtime import failpoints


def main() -> None:
    """Arm the failpoints and run the given module as `__main__`."""
    specification, later, entries_max, module = sys.argv[1:5]
    failpoints.arm(specification)
    signal.signal(signal.SIGUSR2, lambda *_: failpoints.arm(later))
    signal.signal(signal.SIGUSR1, lambda *_: failpoints.arm(""))
    # Patching the defaults works because the consensus settings are created later.
    CompactionLimits.__init__.__defaults__ = (int(entries_max), 1 << 20, 1 << 20)
    sys.argv = [module, *sys.argv[5:]]
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
