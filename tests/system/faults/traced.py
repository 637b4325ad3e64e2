"""Node processes that run under strace, so that a power failure can be simulated."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.system.faults.disk_trace import CALLS, DiscardedWrites, PowerCut

from mailraft.cluster.local.child import ChildProcess

CLI = "mailraft.cluster.cli"
UNSYNCED = Path(__file__).with_name("unsynced.py")
# strace needs time to finish its transcript after the process is killed.
TRACE_TIMEOUT_S = 20.0


def tracing_error() -> str:
    """Return why processes cannot be traced here, or an empty string if they can."""
    if shutil.which("strace") is None:
        return "strace is not installed"
    process = subprocess.run(
        ["strace", "-D", "-f", "--seccomp-bpf", "-e", "trace=fsync", "-o", "/dev/null", "true"],
        capture_output=True,
        timeout=20,
        check=False,
    )
    return process.stderr.decode("utf-8", "replace").strip()


class TracedChild(ChildProcess):
    """A child process that runs under strace.

    Setting `unsynced` disables syncs at its next start.
    """

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        self.unsynced = False
        self._plain = self._command
        self._arguments = arguments
        self._starts = 0
        self._transcript = log_path
        self._disk: PowerCut | None = None
        self._directory = log_path.parents[1] / name / "data"

    def start(self) -> None:
        if self.name == "router":
            super().start()
            return
        self._starts += 1
        self._directory.mkdir(mode=0o700, exist_ok=True)
        self._disk = PowerCut(self._directory)
        self._transcript = self.log_path.with_name(f"{self.name}.{self._starts}.strace")
        # With -D, the direct child is the node and not strace. `-s 0` omits the written data.
        trace = ("strace", "-D", "-f", "-y", "-s", "0", "--seccomp-bpf", "-e", f"trace={CALLS}")
        node = self._plain
        if self.unsynced:
            node = (sys.executable, "-P", str(UNSYNCED), CLI, *self._arguments, "--with-parent")
        self._command = (*trace, "-o", str(self._transcript), *node)
        super().start()

    def cut_power(self) -> DiscardedWrites:
        """Discard the unsynced data of this node, which must already have been killed."""
        assert self._disk is not None
        last = re.compile(rf"^{self.pid} +\+\+\+ killed by SIGKILL", re.MULTILINE)
        until_s = time.monotonic() + TRACE_TIMEOUT_S
        while not last.search(text := self._transcript.read_text("utf-8", "backslashreplace")):
            assert time.monotonic() < until_s, f"{self._transcript} is incomplete"
            time.sleep(0.05)
        self._disk.follow(text.splitlines())
        return self._disk.cut()
