"""Manages one child process of a local cluster, and ties the child's lifetime to its parent.

The child's standard input is a pipe that the parent holds open and never writes to. However the
parent exits, the pipe closes and the child stops, so no process is left running.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from mailraft.cluster.errors import NotReadyError
from mailraft.cluster.local.fork_server import ForkedProcess, ForkServer
from mailraft.common import file_status, private_files
from mailraft.wire.feature_levels import OPEN_LEVEL_VARIABLE

# A log that is larger than this is rotated when its process starts.
LOG_MAX_BYTES = 16 * 1024 * 1024
TAIL_LINES = 8
TAIL_BYTES = 4_096
# How long a child may take to shut down after its parent has exited.
ORPHAN_GRACE_S = 10.0
# A child does not inherit variables with this prefix, so that only its own settings apply.
ENV_PREFIX = "MAILRAFT_"


def is_inherited(variable: str) -> bool:
    """Return whether a child receives an environment variable of its parent."""
    return variable == OPEN_LEVEL_VARIABLE or not variable.startswith(ENV_PREFIX)


class ChildProcess:
    """A long-running `mailraft` subprocess whose output goes to a log file.

    If `fork_server` is set, that starts the process in place of a new interpreter.
    """

    fork_server: ForkServer | None = None

    def __init__(self, name: str, arguments: Sequence[str], log_path: Path) -> None:
        self.name, self.log_path = name, log_path
        self._arguments = (*arguments, "--with-parent")
        # -P: a module in the user's working directory must not shadow one of ours.
        command = (sys.executable, "-P", "-m", "mailraft.cluster.cli")
        self._command = (*command, *self._arguments)
        # Settings that are passed as MAILRAFT_* variables instead of in the configuration file.
        self.settings: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None

    @property
    def pid(self) -> int:
        """The process ID, or 0 if the process was never started."""
        return self._process.pid if self._process is not None else 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_status(self) -> int | None:
        """The exit status: None while the process runs, or the negated number of a fatal signal."""
        return self._process.poll() if self._process is not None else None

    def start(self) -> None:
        """Start or restart the process, without waiting for it to become ready."""
        assert not self.running, f"{self.name} is already running"
        self._release()
        if file_status.exists(self.log_path) and self.log_path.stat().st_size > LOG_MAX_BYTES:
            self.log_path.replace(self.log_path.with_name(self.log_path.name + ".1"))
        environment = {name: value for name, value in os.environ.items() if is_inherited(name)}
        variables = {ENV_PREFIX + name.upper(): value for name, value in self.settings.items()}
        with open(self.log_path, "ab", opener=private_files.opener) as log:
            if self.fork_server is not None:
                self._process = self.fork_server.start(self._arguments, variables, log)
                return
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=environment | variables,
                # Ctrl-C then reaches only the parent, which stops its children in order.
                start_new_session=True,
            )

    def kill_soon(self) -> None:
        """Send SIGKILL without waiting for the process to exit. Call `kill` later to reap it."""
        if self._process is not None:
            self._process.kill()

    def kill(self) -> None:
        """Send SIGKILL to the child, simulating a crash, and wait for it to exit."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._release()

    def terminate(self) -> None:
        """Send SIGTERM to the process if it is running."""
        if self._process is not None and self.running:
            self._process.terminate()

    def freeze(self) -> None:
        """Suspend the process with SIGSTOP. Its connections stay open, but it answers nothing."""
        if self._process is not None:
            self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Continue the process if it is frozen."""
        if self._process is not None:
            self._process.send_signal(signal.SIGCONT)

    async def wait_stopped(self, deadline_s: float) -> bool:
        """Wait for the process to exit.

        If it has not after `deadline_s`, kill it and return False.
        """
        if self._process is None:
            return True
        try:
            await asyncio.to_thread(self._process.wait, deadline_s)
        except subprocess.TimeoutExpired:
            return False
        finally:
            self.kill()
        return True

    def check_running(self) -> None:
        """Raise NotReadyError with the last lines of the log if the process has exited."""
        if not self.running:
            raise NotReadyError(
                f"{self.name} {describe_exit(self.exit_status)}: {self.read_log_tail()}",
                f"the full log is {self.log_path}",
            )

    def read_log_tail(self) -> str:
        """Return the last lines of the process's log."""
        try:
            with self.log_path.open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - TAIL_BYTES))
                lines = log.read().decode("utf-8", "replace").splitlines()
        except OSError:
            return "(no log)"
        return "\n".join(lines[-TAIL_LINES:]) or "(empty log)"

    def _release(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            # A broken pipe only means that the process has exited.
            with contextlib.suppress(BrokenPipeError):
                self._process.stdin.close()


def describe_exit(status: int | None) -> str:
    """Describe a process's exit status in words."""
    if status is None:
        return "has not exited"
    if status < 0:
        return f"was killed by {signal.Signals(-status).name}"
    return f"exited with status {status}"


def stop_with_parent() -> None:
    """Make this process stop when its parent exits: by SIGTERM, or abruptly after a grace
    period.
    """

    def wait_for_end() -> None:
        while os.read(0, 1):
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(ORPHAN_GRACE_S)
        os._exit(1)

    threading.Thread(target=wait_for_end, name="parent", daemon=True).start()
