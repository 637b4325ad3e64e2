"""Run cluster processes under unpickling_guard, through LocalCluster or individually."""

from __future__ import annotations

import json
import os
import re
import select
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from mailraft.cluster.local import ports
from mailraft.cluster.local.child import ENV_PREFIX, ChildProcess
from unpickling_guard import ARMED, UNPICKLED

GUARD = Path(__file__).with_name("unpickling_guard.py")
CLI = "mailraft.cluster.cli"
START_DEADLINE_S = 60.0
STOP_DEADLINE_S = 20.0
POLL_S = 0.02
_SERVING_LINE = re.compile(r'"address": "(?P<address>[^"]+)", "event": "serving"')


def command(records: Path, module: str, *arguments: str) -> tuple[str, ...]:
    """Return the command line that runs a module with the guard installed."""
    return (sys.executable, "-P", str(GUARD), str(records), module, *arguments)


@dataclass(frozen=True, slots=True)
class Traps:
    """The two indicators that reveal an unpickling.

    They are the guard's records directory and the marker file that every hostile pickle creates.
    """

    records: Path
    marker: Path

    @classmethod
    def create_in(cls, directory: Path) -> Traps:
        """Create empty traps in an existing directory."""
        traps = cls(directory / "records", directory / "marker")
        traps.records.mkdir()
        return traps

    def report_unpickling(self) -> str:
        """Return a report of every detected unpickling, or an empty string if there was none."""
        stacks = [path.read_text("utf-8") for path in self.records.glob(f"{UNPICKLED}*")]
        marker_notes = [f"{self.marker} was created"] if self.marker.exists() else []
        return "\n".join([*marker_notes, *stacks])

    def is_armed(self, pid: int) -> bool:
        """Return whether the guard was installed in the process `pid`."""
        return (self.records / f"{ARMED}{pid}").exists()


class GuardedChild(ChildProcess):
    """A LocalCluster child that runs under the guard and records in the cluster's directory."""

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        super().__init__(name, arguments, log_path)
        records = log_path.parents[1] / "records"
        self._command = (*command(records, CLI, *arguments), "--with-parent")
        config = tomllib.loads(Path(arguments[-1]).read_text("utf-8"))
        self.metrics_address = str(config["metrics_address"])


@dataclass(frozen=True, slots=True)
class GuardedResult:
    """The exit status and log of a guarded process, and whether it ever served."""

    pid: int
    status: int
    served: bool
    log: str


class ForkServer:
    """A fork server that starts guarded nodes and routers in turn, importing modules only once.

    The processes listen on a free port regardless of their settings, and exit with the test
    process.
    """

    def __init__(self, traps: Traps) -> None:
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)
        }
        environment[f"{ENV_PREFIX}LISTEN_ADDRESS"] = f"{ports.LOOPBACK}:0"
        self._process = subprocess.Popen(
            command(traps.records, CLI, "--serve"),
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(STOP_DEADLINE_S)
        finally:
            self._process.kill()
            self._process.wait()
            self._process.stdout.close()

    def start(self, kind: str, config: Path, log_path: Path) -> StandaloneProcess:
        """Start `mailraft node` or `mailraft router`. The previous process must be stopped."""
        assert self._process.stdin is not None
        arguments = (kind, "--config", str(config), "--with-parent")
        request = json.dumps([arguments, str(log_path)])
        self._process.stdin.write(request.encode() + b"\n")
        pid = self.read(START_DEADLINE_S)
        assert pid is not None, "the fork server did not report a process ID in time"
        return StandaloneProcess(self, pid, log_path)

    def read(self, deadline_s: float) -> int | None:
        """Return the next number that the fork server prints, or None on timeout."""
        stdout = self._process.stdout
        assert stdout is not None
        ready, _, _ = select.select([stdout], [], [], deadline_s)
        return int(stdout.readline()) if ready else None


class StandaloneProcess:
    """A single guarded node or router that runs without the rest of a cluster."""

    def __init__(self, starter: ForkServer, pid: int, log_path: Path) -> None:
        self._starter, self._pid, self._log_path = starter, pid, log_path
        self._status: int | None = None

    @property
    def log(self) -> str:
        """The log output so far, which is empty before the process has started."""
        if not self._log_path.exists():
            return ""
        return self._log_path.read_text("utf-8", "replace")

    def wait_until_serving(self) -> str:
        """Wait until the process serves and return its address, or "" if it exits first."""
        until_s = time.monotonic() + START_DEADLINE_S
        while time.monotonic() < until_s:
            ended = self._has_exited(POLL_S)
            serves = _SERVING_LINE.search(self.log)
            if serves is not None:
                return serves["address"]
            if ended:
                return ""
        raise AssertionError(f"the process neither started serving nor exited: {self.log}")

    def stop(self) -> GuardedResult:
        """Stop the process with SIGTERM, or SIGKILL after a timeout, and return its result."""
        if not self._has_exited(0):
            os.kill(self._pid, signal.SIGTERM)
        if not self._has_exited(STOP_DEADLINE_S):
            os.kill(self._pid, signal.SIGKILL)
            assert self._has_exited(STOP_DEADLINE_S)
        assert self._status is not None
        return GuardedResult(
            self._pid, self._status, _SERVING_LINE.search(self.log) is not None, self.log
        )

    def _has_exited(self, deadline_s: float) -> bool:
        if self._status is None:
            self._status = self._starter.read(deadline_s)
        return self._status is not None
