"""Nodes with failpoints, and with logs that are compacted early: started by start_armed.py."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from mailraft.cluster.ops.local.child import Child

CLI = "mailraft.cluster.cli"
STARTER = str(Path(__file__).with_name("start_armed.py"))
# Instead of 20,000: a node that was away for a short time is caught up by a snapshot.
ENTRIES_MAX = 60


class ArmedChild(Child):
    """As LocalCluster starts it; `failpoints` holds from its next start on, `later` from `arm`."""

    later = ""
    entries_max = ENTRIES_MAX

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        self.failpoints = ""
        self._plain = (CLI, *arguments, "--with-parent")

    def start(self) -> None:
        armed = (sys.executable, "-P", STARTER, self.failpoints, self.later, str(self.entries_max))
        self._command = (*armed, *self._plain)
        super().start()

    def arm(self) -> None:
        """Make it fail as `later` says."""
        os.kill(self.pid, signal.SIGUSR2)
